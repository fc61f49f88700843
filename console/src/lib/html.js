// The template tag for all markup. Interpolated strings become text nodes, and are never parsed as HTML.

import htm from "../vendor/htm.js";
import { h } from "../vendor/preact.js";

export const html = htm.bind(h);
