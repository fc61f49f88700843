export { connect } from "./connect.js";
export { lead } from "./lead.js";
