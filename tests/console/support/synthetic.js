// Responses for states that a test cannot afford, or cannot make last.

const MIB = 1 << 20;

/** @param {number} index The IDs would collide as floating-point numbers. */
const idOf = (index) => (0xffffffffffffff00n + BigInt(index % 50)).toString(16);

/**
 * 50 nodes and 256 partitions. node48 is unreachable, partition 2 lags on node04, and partition 10 moves.
 * @returns {Overview}
 */
export function largeOverview() {
  /** @type {Partition[]} */
  const partitions = Array.from({ length: 256 }, (_, number) => {
    const holders = [0, 1, 2].map((offset) => idOf(number + offset));
    const reachable = holders.filter((node) => node !== idOf(47));
    const replicas = holders.map((node) => {
      const lagging = number === 2 && node === idOf(3);
      return { node, voter: true, lagging, lag_entries: lagging ? 12_000 : 0 };
    });
    return {
      number,
      health: reachable.length < 3 ? "under_replicated" : "healthy",
      leader: reachable[0],
      bytes: 400 * MIB,
      requests_per_second: number,
      range: null,
      replicas,
    };
  });
  return {
    unix_ms: Date.now(),
    stale: false,
    availability: "at_risk",
    reason: null,
    failures_tolerated: 0,
    voters: 5,
    voters_reachable: 5,
    leader: idOf(0),
    term: 7,
    revision: "9007199254740993",
    history_id: "00c0ffee5eed1234",
    standby: false,
    fenced: false,
    copies: [],
    managed: true,
    replication_factor: "3",
    auto: null,
    load: null,
    findings: [{ severity: "warning", text: "node48 is unreachable: start it, or run `sinew node remove node48`" }],
    nodes: Array.from({ length: 50 }, (_, index) => member(index, partitions)),
    partitions,
    moves: [
      { partition: 10, from: idOf(11), to: idOf(1), running: true, bytes_done: 100 * MIB, bytes_left: 300 * MIB },
    ],
    growth: null,
  };
}

/**
 * The same cluster with ranges, whose numbers fall from 65535 in steps of 7 as their keys rise.
 * @param {string[]} bounds Binary strings, in ascending order.
 * @returns {Overview}
 */
export function rangedOverview(bounds) {
  const overview = largeOverview();
  const partitions = ["", ...bounds].map((key, index) => ({
    ...overview.partitions[index],
    number: 65_535 - 7 * index,
    range: { key: btoa(key), end: index < bounds.length ? btoa(bounds[index]) : null },
  }));
  return { ...overview, partitions: partitions.reverse(), moves: [] };
}

/** @returns {Responses["transactions"]} */
export function lockWait() {
  const common = {
    coordinator: idOf(0),
    protocol: "parallel",
    attempts: 1,
    waits_for: [],
    blocks: [],
    blocked: 0,
    blocked_writes: 0,
  };
  return {
    silent: [],
    unavailable: [],
    transactions: [
      {
        ...common,
        id: "holder",
        age_ms: 2400,
        blocks: ["waiter"],
        blocked: 1,
        parts: [{ partition: 3, state: "prepared", step: null, waits_for: [] }],
      },
      {
        ...common,
        id: "waiter",
        age_ms: 900,
        waits_for: ["holder"],
        parts: [{ partition: 3, state: "unknown", step: "waiting for admission", waits_for: ["holder"] }],
      },
    ],
  };
}

/**
 * Partition 5 is unavailable. The holder of `lockWait` needs it, as do a committed and an aborted transaction.
 * @returns {Responses["transactions"]}
 */
export function lostPartition() {
  const [holder, waiter] = lockWait().transactions;
  /** @type {(id: string, state: Transaction["parts"][0]["state"]) => Transaction} */
  const transaction = (id, state) => {
    const part = holder.parts[0];
    return {
      ...holder,
      id,
      blocked: 0,
      parts: [
        { ...part, state },
        { ...part, partition: 5, state: "unknown" },
      ],
    };
  };
  const stalled = { ...transaction("holder", "prepared"), blocked: 1 };
  const ended = [transaction("won", "committed"), transaction("lost", "aborted")];
  return {
    silent: [],
    unavailable: [5],
    transactions: [stalled, waiter, ...ended, { ...holder, id: "other", blocked: 0 }],
  };
}

/**
 * An hour in which `user` sent 9,000 calls per second from 12 to 9 minutes ago, and a warning has `text`.
 * @param {string} user
 * @param {string} text
 * @returns {Pick<Responses, "charts" | "minutes" | "events">}
 */
export function floodedHour(user, text) {
  const nowMs = Date.now() - (Date.now() % 10_000);
  const minuteMs = nowMs - (nowMs % 60_000);
  /** @param {number} unixMs */
  const isFlooded = (unixMs) => minuteMs - 12 * 60_000 <= unixMs && unixMs < minuteMs - 9 * 60_000;
  /** @type {(user: string, rate: number) => ClientLoad} */
  const client = (user, rate) => ({
    user,
    address: "10.0.0.7",
    calls_per_second: rate,
    methods: ["KV/Put"],
    received_bytes_per_second: 300 * rate,
    sent_bytes_per_second: 40 * rate,
    queued: 0,
    wait_ms: 0,
  });
  const samples = Array.from({ length: 359 }, (_, index) => {
    const unix_ms = nowMs - (358 - index) * 10_000;
    const factor = isFlooded(unix_ms) ? 90 : 1;
    const rates = { reads_per_second: 0, writes_per_second: 100 * factor, errors_per_second: 0 };
    const load = { ...rates, read_p50_ms: null, read_p99_ms: null, write_p50_ms: factor, write_p99_ms: 3 * factor };
    const sizes = { bytes: MIB, bytes_max: MIB, disk_free_bytes_min: 9000 * MIB, memory_bytes_max: 50 * MIB };
    return { unix_ms, members: 1, load, ...sizes, cpu_cores_max: factor / 100 };
  });
  const minutes = Array.from({ length: 60 }, (_, index) => {
    const unix_ms = minuteMs - (59 - index) * 60_000;
    return { unix_ms, clients: [client("app", 100), ...(isFlooded(unix_ms) ? [client(user, 9000)] : [])] };
  });
  const events = [{ sequence: "1", unix_ms: nowMs - 600_000, kind: "alarm", warning: true, text, reason: text }];
  return {
    charts: { samples, missing: [{ member: idOf(1), until_unix_ms: null }] },
    minutes: { minutes, missing: [] },
    events: { events, count: 1, next: null, incomplete: "" },
  };
}

/** @type {(estimated: boolean) => Top} An idle member with one large prefix. */
export function storedPrefix(estimated) {
  const idle = { reads_per_second: 0, writes_per_second: 0 };
  return {
    ...idle,
    member: idOf(0),
    connections: 0,
    stored_keys: 33_017,
    stored_bytes: 823_456,
    estimated,
    prefixes: [{ ...idle, prefix: btoa("users/"), written_bytes_per_second: 0, keys: 29_876, bytes: 717_024 }],
    largest: [],
    clients: [],
  };
}

/** @type {(index: number, partitions: Partition[]) => Member} */
function member(index, partitions) {
  const id = idOf(index);
  const replicas = partitions.filter((partition) => partition.replicas.some(({ node }) => node === id)).length;
  return {
    id,
    name: `node${String(index + 1).padStart(2, "0")}`,
    zone: `zone-${"abcde"[index % 5]}`,
    state: "serving",
    role: index === 0 ? "leader" : index < 5 ? "voter" : "non_voter",
    reachable: index !== 47,
    replicas,
    leaders: partitions.filter(({ leader }) => leader === id).length,
    client_urls: [],
    lag_entries: 0,
    lagging: false,
    bytes: replicas * 400 * MIB,
    quota_bytes: 16_384 * MIB,
    requests_per_second: 0,
    disk_free_bytes: 90_000 * MIB,
    disk_bytes: 200_000 * MIB,
    memory_bytes: 700 * MIB,
    cpu_cores: 1.25,
  };
}
