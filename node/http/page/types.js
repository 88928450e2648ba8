// The parts of the API's responses that the page uses, for the type checker only. See `openapi.json` and
// `docs/reference/json.md`.

/** @typedef {string | { base64: string }} Bytes */
/** @typedef {{ name: string, value: Bytes | null }} Header */

/**
 * @typedef {object} LogRecord
 * @property {string} number
 * @property {string | null} time
 * @property {Bytes} data
 * @property {Bytes[]} tags
 * @property {Header[]} [headers]
 * @property {string} [traceparent]
 */

/** @typedef {{ records: LogRecord[], more: boolean, next: string }} Page */

/**
 * @typedef {object} Stats
 * @property {string} tail
 * @property {number} count
 * @property {number} bytes
 * @property {string | null} first
 * @property {string | null} first_time
 * @property {string | null} last_time
 */

/**
 * @typedef {object} Color
 * @property {string} name
 * @property {string} owner
 * @property {number[]} shards
 * @property {number | null} max_age_secs
 * @property {number | null} max_bytes
 * @property {Record<string, string>} [labels]
 * @property {Stats} [stats]
 */

/** @typedef {{ colors: Color[], next: string | null }} Colors */

/**
 * @typedef {object} Status
 * @property {string} cluster
 * @property {string} version
 * @property {string} process
 * @property {boolean} healthy
 * @property {number} uptime_s
 * @property {number} connections
 * @property {number | null} colors
 * @property {number} appends
 * @property {string | null} metadata_away
 * @property {string[]} warnings
 * @property {Position[]} positions
 * @property {Shard[]} shards
 * @property {Process[]} processes
 * @property {ClusterNode[]} [nodes] only in a cluster of `flexlog serve`, like the next two
 * @property {string[]} [placement]
 * @property {string[]} [risks]
 * @property {Load} [load]
 * @property {string} [outage]
 * @property {string[]} [alarms]
 */

/**
 * @typedef {object} Load
 * @property {number | null} append_micros
 * @property {Record<string, { sync_micros: number | null, free_bytes: number | null } | undefined>} disks by node
 * @property {{ name: string, records: number, bytes: number }[]} busiest each second
 */

/**
 * @typedef {object} ClusterNode
 * @property {string} name
 * @property {string} address
 * @property {string | null} zone
 * @property {string} state
 * @property {string | null} away
 * @property {string} [behind]
 * @property {string} [slow]
 * @property {string | null} version
 * @property {number} replicas
 * @property {number} leaders
 * @property {boolean} voter
 */

/**
 * @typedef {object} Position
 * @property {string} name
 * @property {string | null} parent
 * @property {string} address
 * @property {string | null} holder
 * @property {number} holder_epoch
 * @property {{ name: string, away: string | null, state: string }[]} standbys
 * @property {string | null} away
 * @property {string | null} state
 * @property {number | null} granted
 */

/**
 * @typedef {object} Shard
 * @property {number} shard
 * @property {string | null} leaf
 * @property {number} view
 * @property {number[]} members
 * @property {number} min_view
 * @property {string | null} state
 * @property {Replica[]} replicas
 */

/**
 * @typedef {object} Replica
 * @property {number} replica
 * @property {string} address
 * @property {string | null} away
 * @property {string | null} state
 * @property {string | null} path
 * @property {string | null} device
 * @property {number | null} used_bytes
 * @property {number | null} limit_bytes
 * @property {number | null} ssd_bytes
 * @property {number | null} records
 * @property {boolean | null} full
 * @property {string | null} shortage
 * @property {number | null} damaged
 * @property {number | null} repaired
 * @property {number | null} lost
 */

/**
 * @typedef {object} Process
 * @property {string} name
 * @property {string} address
 * @property {string | null} away
 * @property {string | null} version
 * @property {number | null} uptime_s
 * @property {number | null} connections
 * @property {{ to: string, down: string | null }[] | null} links
 */

/**
 * Counters of the process, `age` seconds ago.
 * @typedef {{ age: number, records: number, bytes: number, reads: number, timed: number, timed_seconds: number }} Sample
 */

/** @typedef {{ shards: number[], samples: Sample[] }} Recent */

/** @typedef {{ group: string, topic: string, members: number, partitions: number, lag: number }} Lag */

/**
 * The lags of consumer groups, largest first, and the number of smaller ones that are left out.
 * @typedef {{ lags: Lag[], omitted: number }} Kafka
 */

export {};
