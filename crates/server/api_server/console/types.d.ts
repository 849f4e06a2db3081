// The responses of docs/formats/console.md, and the types that all pages share. Only the type checker reads this file.

/** IDs and revisions are strings, because a number cannot hold 64 bits. */
type Id = string;
type Revision = string;
type Base64 = string;

interface KeyRange {
  key: Base64;
  end: Base64 | null;
}

interface Session {
  auth_enabled: boolean;
  user: string | null;
  root: boolean;
  readable: KeyRange[];
  member: { id: Id; name: string };
  cluster_id: Id;
  version: string;
}

interface Load {
  reads_per_second: number;
  writes_per_second: number;
  errors_per_second: number;
  read_p50_ms: number | null;
  read_p99_ms: number | null;
  write_p50_ms: number | null;
  write_p99_ms: number | null;
}

interface Sample {
  unix_ms: number;
  members: number;
  load: Load | null;
  bytes: number;
  bytes_max: number | null;
  disk_free_bytes_min: number | null;
  memory_bytes_max: number | null;
  cpu_cores_max: number | null;
}

/** A member whose records are missing until its start, or altogether. */
interface Missing {
  member: Id;
  until_unix_ms: number | null;
}

interface ClusterEvent {
  sequence: string;
  unix_ms: number;
  kind: string;
  warning: boolean;
  text: string;
  reason: string;
}

interface SlowCall {
  member: Id;
  unix_ms: number;
  method: string;
  keys: string;
  user: string;
  address: string;
  code: string;
  took_ms: number;
  stages_ms: number[];
  response_bytes: number;
  omitted: number;
}

interface Lag {
  lag_entries: number | null;
  lagging: boolean;
}

interface Member extends Lag {
  id: Id;
  name: string;
  zone: string;
  state: "serving" | "joining" | "learner" | "draining" | "drained" | "leaving" | "dead";
  role: "leader" | "voter" | "non_voter" | "none";
  reachable: boolean;
  replicas: number;
  leaders: number;
  client_urls: string[];
  bytes: number | null;
  quota_bytes: number | null;
  requests_per_second: number | null;
  disk_free_bytes: number | null;
  disk_bytes: number | null;
  memory_bytes: number | null;
  cpu_cores: number | null;
}

interface Replica extends Lag {
  node: Id;
  voter: boolean;
}

interface Partition {
  number: number;
  health: "healthy" | "under_replicated" | "unavailable";
  leader: Id | null;
  bytes: number | null;
  requests_per_second: number | null;
  range: KeyRange | null;
  replicas: Replica[];
}

interface Transfer {
  running: boolean;
  bytes_done: number;
  bytes_left: number;
}

interface Move extends Transfer {
  partition: number;
  from: Id | null;
  to: Id | null;
}

interface Growth extends Transfer {
  goal: number;
  splits_done: number;
  splits_left: number;
  source: number;
  merged_with: number | null;
  stopped: boolean;
}

interface Auto {
  split_bytes: number;
  split_rate: number;
  spread_bytes: number;
  merge_after_ms: number;
}

interface Finding {
  severity: "critical" | "warning" | "info";
  text: string;
}

interface Overview {
  unix_ms: number;
  stale: boolean;
  availability: "available" | "at_risk" | "read_only" | "partial" | "unavailable";
  reason: string | null;
  failures_tolerated: number;
  voters: number;
  voters_reachable: number;
  leader: Id | null;
  term: number;
  revision: Revision;
  history_id: Id | null;
  standby: boolean;
  fenced: boolean;
  copies: { archive: string | null; revision: Revision | null; lag_ms: number; lagging: boolean; failing: boolean }[];
  findings: Finding[];
  managed: boolean;
  replication_factor: string;
  auto: Auto | null;
  load: Load | null;
  nodes: Member[];
  partitions: Partition[];
  moves: Move[];
  growth: Growth | null;
}

/** The start of a value, and its whole size. */
interface Excerpt {
  value: Base64;
  value_bytes: number;
}

interface Pair extends Excerpt {
  key: Base64;
  create_revision: Revision;
  mod_revision: Revision;
  version: number;
  lease: Id | null;
}

interface PrefixLoad {
  prefix: Base64;
  reads_per_second: number;
  writes_per_second: number;
  written_bytes_per_second: number;
}

interface Top {
  silent_members?: number;
  member: Id;
  reads_per_second: number;
  writes_per_second: number;
  connections: number;
  stored_keys: number;
  stored_bytes: number;
  estimated: boolean;
  prefixes: (PrefixLoad & { keys: number; bytes: number })[];
  largest: { key: Base64; bytes: number }[];
  clients: { address: string; connections: number; calls_per_second: number; watches: number }[];
}

interface ClientLoad {
  user: string;
  address: string;
  calls_per_second: number;
  methods: string[];
  received_bytes_per_second: number;
  sent_bytes_per_second: number;
  queued: number;
  wait_ms: number;
}

interface Clients {
  silent_members: number;
  clients: ClientLoad[];
}

interface Minute {
  unix_ms: number;
  clients: ClientLoad[];
}

interface Limit {
  name: string;
  prefix?: Base64;
  user?: string;
  address?: string;
  bounds: { resource: string; max: number; used: number }[];
  observe: boolean;
  remaining_ms: number;
  delayed: number;
  refused: number;
  incomplete: boolean;
  exceeded: boolean;
}

interface Limits {
  silent_members: number;
  limits: Limit[];
}

interface Lease {
  id: Id;
  granted_s: number;
  remaining_s: number;
  key_count: number;
  keys: Base64[];
}

interface LockQueue {
  name: Base64;
  more: boolean;
  holder: Excerpt & { keys: Base64[] };
  queue: { key: Base64; lease: Id | null; create_revision: Revision }[];
}

interface Transaction {
  id: string;
  coordinator: Id;
  age_ms: number;
  protocol: string;
  attempts: number;
  waits_for: string[];
  blocks: string[];
  blocked: number;
  blocked_writes: number;
  parts: {
    partition: number;
    state: "unknown" | "prepared" | "committed" | "aborted";
    step: string | null;
    waits_for: string[];
  }[];
}

interface Job {
  name: string;
  state: string;
  reason: string;
  initial: number;
  running: number;
  delayed: number;
  committed: number;
  failed: number;
  cancelled: number;
  repeated: number;
}

interface Queue {
  name: string;
  state: string;
  ready: number;
  delayed: number;
  running: number;
  failed: number;
  oldest_age_ms: number;
  retrying: number;
  workers: number | null;
}

interface Task {
  id: string;
  state: string;
  target: Base64 | null;
  key: string;
  worker: string;
  failures: number;
  conflicts: number;
  replaced: boolean;
  payload: Excerpt;
  result: Excerpt;
  error: string;
  added_unix_ms: number | null;
  due_unix_ms: number | null;
  started_unix_ms: number | null;
}

interface Schedule {
  name: string;
  cron: string;
  every_ms: number | null;
  zone: string;
  next_unix_ms: number | null;
  skipped: number;
  running: string | null;
}

interface Responses {
  login: { token: string };
  session: Session;
  overview: Overview;
  charts: { samples: Sample[]; missing: Missing[] };
  events: { events: ClusterEvent[]; count: number; next: number | null; incomplete: string };
  minutes: { minutes: Minute[]; missing: Missing[] };
  prefixes: { minutes: { unix_ms: number; prefixes: PrefixLoad[] }[]; missing: Missing[]; local: boolean };
  slow: { calls: SlowCall[]; threshold_ms: number; missing: Missing[] };
  advice: { finding: string; command: string; caveat: string };
  keys: {
    pairs: Pair[];
    directories: Base64[];
    next: Base64 | null;
    count: number | null;
    revision: Revision;
    stale: boolean;
  };
  value: { pair: Pair | null; partition: number; stale: boolean };
  history: {
    versions: { revision: Revision; pair: Pair | null }[];
    next: Revision | null;
    compacted: boolean;
    stale: boolean;
  };
  top: Top;
  clients: Clients;
  limits: Limits;
  leases: {
    count: number | null;
    next: number | null;
    leases: Lease[];
    locks: { held: LockQueue[]; next: number | null; omitted: number };
    expensive: boolean;
  };
  transactions: { silent: Id[]; unavailable: number[]; transactions: Transaction[] };
  jobs: { jobs: Job[]; queues: Queue[]; schedules: { listed: Schedule[]; more: boolean; damaged: string | null } };
  tasks: { queue: boolean; tasks: Task[]; next: Base64 | null };
}

/** The gateway omits fields that have their default value. */
interface WatchLine {
  error?: { message: string };
  result?: {
    canceled?: boolean;
    cancel_reason?: string;
    events?: { type?: "DELETE"; kv: { key: Base64; value?: Base64; mod_revision: Revision } }[];
  };
}

/** The description of an element. See core/dom.js. */
interface Tag {
  name: string;
  attributes: Record<string, unknown>;
  children: View[];
}

type View = Tag | string | number | false | null | undefined | View[];

type Tone = "good" | "info" | "warning" | "critical" | "neutral";

/** The latest result of a request. After an error, `data` may still have the previous one. */
interface Resource<T> {
  data?: T;
  error?: import("./core/api.js").RequestError;
  reload(): void;
}

/** One visit to a page. `signal` is aborted when the user leaves it. */
interface Visit {
  params: URLSearchParams;
  session: Session;
  signal: AbortSignal;
}

/** A page starts its requests, and returns the function that describes its current content. */
type Page = (visit: Visit) => () => View;
