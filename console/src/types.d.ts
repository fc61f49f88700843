// The API's messages in protobuf's JSON mapping, which omits fields that are zero or empty.

/** A byte string, with one character from U+0000 to U+00FF per byte. */
type Bytes = string;
type Base64 = string;
/** A 64-bit integer in decimal. IDs and revisions do not fit a JavaScript number. */
type Int64 = string;

type Content = import("preact").ComponentChildren;
type Tone = "good" | "warning" | "bad" | "accent" | "neutral";
/** The parameters of a page's address. */
type Params = Partial<Record<string, Bytes>>;

interface Header {
  cluster_id: Int64;
  member_id: Int64;
  revision: Int64;
  raft_term?: Int64;
}

interface Info {
  auth: boolean;
  read_only: boolean;
  has_leader: boolean;
  serves_zookeeper: boolean;
  members: { id: Int64; connected: boolean }[];
}

interface Timings {
  count?: Int64;
  seconds?: number;
}

interface MemberDetails {
  status: { raftIndex?: Int64; raftAppliedIndex?: Int64; dbSize?: Int64; dbSizeQuota?: Int64 };
  version: string;
  time_ms: Int64;
  keys?: Int64;
  leases?: Int64;
  watchers?: Int64;
  disk_free_bytes?: Int64;
  reads: Timings;
  writes: Timings;
  syncs: Timings;
}

interface MemberOverview {
  member: { ID: Int64; name?: string; clientURLs?: string[]; isLearner?: boolean };
  error?: string;
  details?: MemberDetails;
  read_replica?: boolean;
}

interface Finding {
  rule: string;
  severity?: "WARNING" | "ERROR";
  evidence: string;
  consequence: string;
  remedy: string;
}

interface ServedBackup {
  kind?: "ETCD_SNAPSHOT" | "LOG";
  time_ms: Int64;
  revision: Int64;
  bytes?: Int64;
  completed?: boolean;
}

interface Overview {
  header: Header;
  leader?: Int64;
  members: MemberOverview[];
  alarms?: { memberID?: Int64; alarm: string }[];
  findings?: Finding[];
  root?: boolean;
  backups?: ServedBackup[];
  readable?: KeySpan[];
  writable?: KeySpan[];
}

interface KeySpan {
  start?: Base64;
  end?: Base64;
}

interface KeyRange {
  key: Base64;
  range_end?: Base64;
}

/** A version of a key or znode that an edit is based on. A znode's `revision` is its `mzxid`. */
interface Stored {
  value: Bytes;
  revision: Int64;
  lease?: Int64;
}

interface KeyValue {
  key: Base64;
  value?: Base64;
  create_revision?: Int64;
  mod_revision: Int64;
  version?: Int64;
  lease?: Int64;
}

interface KeyEntry {
  key: Base64;
  descendants?: Int64;
  create_revision?: Int64;
  mod_revision?: Int64;
  lease?: Int64;
  value_size?: Int64;
  preview?: Base64;
}

interface LeaseEntry {
  id: Int64;
  granted_ms: Int64;
  remaining_ms?: Int64;
  keys?: Base64[];
  key_count?: Int64;
  truncated?: boolean;
}

interface LockClient {
  host?: string;
  pid?: number;
  program?: string;
  user?: string;
  holds?: boolean;
  since_unix_ms: Int64;
}

interface QueueEntry {
  client?: LockClient;
  key: KeyEntry;
  shared?: boolean;
  remaining_ms?: Int64;
}

interface ConsulLock {
  key: Base64;
  lock_index?: Int64;
  modify_index?: Int64;
  session: string;
  name?: string;
  node: string;
  user?: string;
  lease?: Int64;
  remaining_ms?: Int64;
}

interface ZnodeQueueEntry {
  name: string;
  session: Int64;
  created_unix_ms: Int64;
  data_size?: Int64;
  preview?: Base64;
}

interface ZnodeLock {
  path: string;
  queue?: ZnodeQueueEntry[];
  length?: Int64;
  truncated?: boolean;
}

interface LockEntry {
  prefix: Base64;
  queue?: QueueEntry[];
  length: Int64;
  holders?: Int64;
  undecided?: Int64;
  truncated?: boolean;
}

interface Candidate {
  token: Int64;
  host?: string;
}

type HandOverOutcome =
  | "READY"
  | "ASKED_WAITERS"
  | "ASKED_HOLDER"
  | "GRANTING"
  | "DONE"
  | "NOT_HELD"
  | "NO_WAITER"
  | "NO_SUCCESSOR"
  | "AMBIGUOUS_HOST"
  | "OTHER_HOLDER"
  | "CANNOT_ASK";

interface Moment {
  revision?: Int64;
  time_ms?: Int64;
  member_time_ms?: Int64;
}

interface Ending {
  cause?: string;
  text?: string;
}

interface Gap {
  from?: Moment;
  to?: Moment;
  text?: string;
}

interface Span {
  kind?: "SHARED_HOLDER" | "HOLDER_OR_WAITER" | "INSTANCE" | "SUMMARY";
  token?: Int64;
  id?: string;
  start?: Moment;
  may_start_later?: boolean;
  end?: Moment;
  ending?: Ending;
  client?: { host?: string; pid?: number; program?: string; user?: string; address?: string };
  changes?: Int64;
}

interface TimelineName {
  name?: Base64;
  service?: boolean;
  endings?: Int64;
  abnormal_endings?: Int64;
  last_end?: Moment;
  last_ending?: Ending;
}

interface Load {
  prefix?: Base64;
  address?: string;
  user?: string;
  reads?: Int64;
  writes?: Int64;
  watchers?: Int64;
  lagging_watchers?: Int64;
  protocol?: string;
  work_seconds?: number;
  received_bytes?: Int64;
  sent_bytes?: Int64;
}

interface Permission {
  permType?: "WRITE" | "READWRITE";
  key?: Base64;
  range_end?: Base64;
}

type Health = "PASSING" | "WARNING" | "CRITICAL" | "MAINTENANCE";
/** What the pages show. The API calls a starting instance critical. */
type InstanceState = Health | "STARTING";

interface ServiceSummary {
  name: string;
  passing?: number;
  warning?: number;
  critical?: number;
  maintenance?: number;
  starting?: number;
}

interface ServiceInstance {
  service: string;
  id: string;
  node?: string;
  host: string;
  port?: number;
  zone?: string;
  tags?: string[];
  meta?: Record<string, string>;
  weight?: number;
  warning_weight?: number;
  checks?: { id: string; name?: string; status: Health; output?: string }[];
  node_checks?: { id: string; name?: string; status: Health; output?: string }[];
  health: Health;
  maintenance_reason?: string;
  managed?: boolean;
  record_format?: string;
  absence?: "STARTING" | "FAILING";
  mod_revision: Int64;
}

interface Znode {
  name?: string;
  kind: string;
  mzxid?: Int64;
  mtime?: Int64;
  version?: number;
  ephemeral_owner?: Int64;
  data_length?: number;
  num_children?: number;
}

interface WatchResponse {
  header: Header;
  created?: boolean;
  canceled?: boolean;
  cancel_reason?: string;
  compact_revision?: Int64;
  events?: { type?: "DELETE"; kv: KeyValue }[];
}

/** The response of each unary method under `/ui/api/`. */
interface Responses {
  Info: Info;
  Authenticate: { token: string };
  Overview: Overview;
  ListKeys: { entries?: KeyEntry[]; next?: Base64; examined?: Int64; total?: Int64 };
  ListDeletions: { deletions?: { key: Base64; revision: Int64 }[]; next?: Base64 };
  ListLeases: { leases?: LeaseEntry[]; next?: Int64 };
  ListLocks: {
    locks?: LockEntry[];
    next?: Int64;
    consul_locks?: ConsulLock[];
    consul_next?: Base64;
    cut_leases?: Int64[];
  };
  ListZnodeLocks: { locks?: ZnodeLock[]; next?: string; exists?: boolean; incomplete?: boolean };
  Timeline: {
    spans?: Span[];
    truncated?: boolean;
    complete_since?: Moment;
    gaps?: Gap[];
    now_ms?: Int64;
    at?: { outcome?: "FOUND" | "AMBIGUOUS" | "FUTURE" | "IN_GAP" | "TOO_OLD" };
  };
  ListTimelines: { names?: TimelineName[] };
  RevisionTimes: { moments?: Moment[] };
  Activity: { seconds?: number; prefixes?: Load[]; clients?: Load[]; total: Load };
  Range: { header: Header; kvs?: KeyValue[]; count?: Int64 };
  Txn: {
    header: Header;
    succeeded?: boolean;
    responses?: { response_range?: { kvs?: KeyValue[] }; response_delete_range?: { deleted?: Int64 } }[];
  };
  ListServices: { services?: ServiceSummary[]; next_page_token?: string };
  ListInstances: { instances?: ServiceInstance[]; next_page_token?: string };
  Znodes: {
    node?: Znode;
    data?: Base64;
    acl?: { perms?: number; scheme: string; id?: string }[];
    children?: Znode[];
    more?: boolean;
    total_nodes?: Int64;
    total_sessions?: Int64;
  };
  UserList: { users?: string[] };
  UserGet: { roles?: string[] };
  RoleList: { roles?: string[] };
  RoleGet: { perm?: Permission[] };
  UserOptions: { no_password?: boolean };
  LeaseGrant: { ID: Int64 };
  HandOver: { outcome: HandOverOutcome; holder?: Candidate; others?: Candidate[]; reason?: string };
  Deregister: unknown;
  EditZnode: unknown;
  LeaseRevoke: unknown;
  SetMaintenance: unknown;
  UserAdd: unknown;
  UserDelete: unknown;
  UserChangePassword: unknown;
  UserGrantRole: unknown;
  UserRevokeRole: unknown;
  RoleAdd: unknown;
  RoleDelete: unknown;
  RoleGrantPermission: unknown;
  RoleRevokePermission: unknown;
}
