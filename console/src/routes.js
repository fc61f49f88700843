// The console's pages, grouped by their entry in the navigation.

import { AccessPage } from "./pages/access/list.js";
import { RolePage } from "./pages/access/role.js";
import { UserPage } from "./pages/access/user.js";
import { BackupsPage } from "./pages/backups.js";
import { KeyPage } from "./pages/keys/detail.js";
import { NewKeyPage } from "./pages/keys/editor.js";
import { KeysPage } from "./pages/keys/list.js";
import { LeasePage, LeasesPage } from "./pages/leases.js";
import { LoadPage } from "./pages/load.js";
import { LockPage } from "./pages/lock/page.js";
import { LocksPage } from "./pages/locks.js";
import { OverviewPage } from "./pages/overview/page.js";
import { ServicePage } from "./pages/services/instances.js";
import { ServicesPage } from "./pages/services/list.js";
import { NewZnodePage } from "./pages/znodes/edit.js";
import { ZnodesPage } from "./pages/znodes/page.js";

/**
 * @typedef {object} Section
 * @property {import("./components/icon.js").IconName} name Its first page and its icon.
 * @property {string} title
 * @property {Record<string, (props: {params: Params}) => Content>} pages
 * @property {boolean} [rootOnly]
 */

/** @type {Section[]} */
export const SECTIONS = [
  { name: "overview", title: "Overview", pages: { overview: OverviewPage } },
  { name: "keys", title: "Keys", pages: { keys: KeysPage, key: KeyPage, "new-key": NewKeyPage } },
  { name: "services", title: "Services", pages: { services: ServicesPage, service: ServicePage } },
  { name: "locks", title: "Locks and elections", pages: { locks: LocksPage, lock: LockPage } },
  { name: "leases", title: "Leases", pages: { leases: LeasesPage, lease: LeasePage } },
  { name: "znodes", title: "ZooKeeper", pages: { znodes: ZnodesPage, "new-znode": NewZnodePage }, rootOnly: true },
  { name: "load", title: "Load", pages: { load: LoadPage }, rootOnly: true },
  { name: "access", title: "Users and roles", pages: { access: AccessPage, user: UserPage, role: RolePage } },
  { name: "backups", title: "Backups", pages: { backups: BackupsPage }, rootOnly: true },
];
