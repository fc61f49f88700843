// Starts the console: shows the login page if the cluster needs one, and the shell otherwise.

import { whenLoaded } from "./components/layout.js";
import { html } from "./lib/html.js";
import { useCall } from "./lib/query.js";
import { setSession, useIdleLogout, useSession } from "./lib/session.js";
import { applyTheme } from "./lib/theme.js";
import { ExpiredDialog, LoginPage } from "./pages/login.js";
import { Shell } from "./shell.js";
import { useEffect } from "./vendor/hooks.js";
import { render } from "./vendor/preact.js";

function App() {
  const query = useCall("Info", {}, { poll: true, anonymous: true });
  const session = useSession();
  const info = query.data;
  useIdleLogout();
  useEffect(() => {
    if (info?.auth === false) setSession(null);
  }, [info?.auth]);
  if (!info) return html`<main class="login">${whenLoaded(query, () => null)}</main>`;
  if (info.auth && !session) return html`<${LoginPage} info=${info} />`;
  // The shell stays mounted when a token expires, so that a draft survives the next login.
  return html`
    <${Shell} key=${session?.user} info=${info} />
    ${session?.expired && html`<${ExpiredDialog} info=${info} user=${session.user} />`}`;
}

applyTheme();
render(html`<${App} />`, /** @type {HTMLElement} */ (document.getElementById("app")));
