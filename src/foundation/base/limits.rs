//! Fixed limits, each with the reason for its size. Others are beside their code. Limits that an
//! operator may want to change are configuration; these are not.

use std::time::Duration;

/// Size of a data buffer in bytes: enough for a head, a small body or one bulk read.
pub const BUFFER_BYTES: usize = 16 * 1024;

/// Maximum number of bytes that one multishot receive may deliver before it must be submitted
/// again, if the kernel supports such a limit. A connection may receive this much more after weir
/// decides to pause reading or to change to splice.
pub const RECEIVE_BYTES_MAX: usize = 4 * BUFFER_BYTES;

/// Number of bytes of one buffered body that stay in memory; the rest goes to a file. A file makes
/// a body several times as expensive, and most bodies are shorter.
pub const BODY_MEMORY_MAX: usize = 1024 * 1024;

/// Number of bytes of a buffered body that are written to its file, or read from it, together. Each
/// time two threads wake each other.
pub const FILE_BATCH_BYTES: usize = 256 * 1024;

/// Maximum number of bytes of a response that are compressed at once. A worker handles other events
/// after as many bytes of all responses, which take about 200 us with gzip.
pub const COMPRESSION_TURN_BYTES: usize = 2 * BUFFER_BYTES;

/// Number of bytes that wait for their turn in a worker, from which on new responses are not
/// compressed: about 25 ms of work.
pub const COMPRESSION_BACKLOG_BYTES: usize = 4 * 1024 * 1024;

/// Maximum number of unfinished zstd responses of a worker; each holds about 300 KB.
pub const ZSTD_STREAMS_MAX: usize = 32;

/// Maximum number of requests that a worker finishes after the connections of their clients have
/// failed; further ones are aborted. With HTTP/2, one connection can leave thousands behind.
pub const ABANDONED_MAX: usize = 1024;

/// Maximum number of copies that a worker has in flight to mirrors. So a mirror that hangs takes
/// 256 descriptors, and with the default `body_bytes` 20 MiB. As many copies again may wait for the
/// body of their request.
pub const MIRRORED_MAX: usize = 256;

/// Maximum number of bytes that are read of a response that no client gets. Beyond that, a new
/// connection to the backend is cheaper than reading on.
pub const DROPPED_RESPONSE_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum number of workers of a node. Counters are allocated for each worker.
pub const WORKERS_MAX: usize = 256;

/// Maximum number of messages in flight from the control thread to one worker; two are reserved for
/// drain and stop. If a worker leaves this many unacknowledged, it is stuck, and the control thread
/// rejects further changes instead of queueing them.
pub const TO_WORKER_MAX: usize = 64;

/// Maximum number of messages in flight from one worker to the control thread. There must be room
/// for an acknowledgement of every table and for the final message; other messages can wait.
pub const FROM_WORKER_MAX: usize = 4 * TO_WORKER_MAX;

/// Size of a worker's access log ring in bytes. A record is about 280 bytes, so 3,700 of them fit:
/// 40 ms of a worker that serves 100,000 requests a second. A larger ring would only take space in
/// the cache.
pub const LOG_RING_BYTES: usize = 1024 * 1024;

/// Maximum length in bytes of a string (target, host, user agent, referer) in the access log;
/// longer strings are cut.
pub const LOG_TEXT_BYTES_MAX: usize = 4096;

/// Number of bytes of formatted lines that are written to the access log together. That is about a
/// hundred lines: enough to share the cost of a system call, and few enough to be still in the
/// CPU's cache when the kernel copies them.
pub const LOG_BATCH_BYTES: usize = 32 * 1024;

/// Number of bytes of spans that are sent to the collector together: about sixty requests.
pub const SPANS_BATCH_BYTES: usize = 128 * 1024;

/// Maximum number of batches of spans that wait for the collector; further ones are dropped and
/// counted.
pub const SPANS_WAITING_MAX: usize = 8;

/// Maximum number of connections of one worker in a connection dump: enough to see what is going
/// on, and few enough for one housekeeping run of a worker.
pub const DUMP_ROWS_MAX: usize = 256;

/// Maximum number of connections that one walk over all of them visits in an iteration of a
/// worker's loop: about 0.1 ms of work.
pub const WALKED_MAX: usize = 512;

/// Maximum number of connections that a worker takes from its closing queue in one iteration. Each
/// costs 10 to 30 us, most of it in the kernel.
pub const CLOSED_MAX: usize = 16;

/// Maximum number of connections that a worker closes at one time because of overload. It has
/// to keep up with the new connections of an iteration.
pub const EVICTED_MAX: usize = 128;

/// Maximum number of deadlines that a worker handles in one iteration.
pub const DEADLINES_MAX: usize = 256;

/// Number of rejected messages that are kept for each listener and group.
pub const REJECTED_KEPT_MAX: usize = 3;

/// Time after which a request that waits for a backend is reported as hanging.
pub const HANGING_AFTER: Duration = Duration::from_secs(5);

/// Maximum number of open connections to each address of the admin interface; further ones replace
/// those that wait for their peer.
pub const ADMIN_CONNECTIONS_MAX: usize = 64;

/// Maximum length of a shard key in bytes: longer than any identifier, and short enough for a
/// buffer on the stack of every request that needs one.
pub const SHARD_KEY_BYTES_MAX: usize = 1024;

/// Maximum length of the name of a cookie, a header, a query parameter or a field of a form, in
/// bytes.
pub const FIELD_NAME_BYTES_MAX: usize = 256;

/// Time over which the connections of moved shard keys are closed if there is no handover.
pub const KEYS_MOVE_WITHIN: Duration = Duration::from_secs(1);

/// Maximum number of shard rules that a request can pass, one after the other. Each costs as much
/// as the first.
pub const SHARD_CHAIN_MAX: usize = 8;

/// Maximum size in bytes of a request body sent to the admin interface: a group of ten thousand
/// backends, each with every setting, has about two million.
pub const ADMIN_BODY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of changes that wait for the control loop; further ones are rejected.
pub const CHANGES_MAX: usize = 64;

/// Maximum number of concurrent active checks; further ones wait. Each is a connection and a task
/// of the thread `weir-health`. One group gets at most half of them.
pub const CHECKS_MAX: usize = 512;

/// Maximum number of concurrent load probes; further ones that are due are skipped and sent in a
/// later iteration.
pub const PROBES_MAX: usize = 256;

/// Maximum size of a backend's metrics page in bytes.
pub const SCRAPE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of the head of a response to a health check or a request for metrics. Thousands of
/// backends are asked at once.
pub const CHECK_HEAD_BYTES_MAX: usize = 32 * 1024;

/// Maximum number of bytes of a response body that an active check examines.
pub const CHECK_BODY_BYTES_MAX: usize = 64 * 1024;

/// Maximum size of a heartbeat in bytes: enough for all its fields, even with long names.
pub const HEARTBEAT_BYTES_MAX: usize = 2048;

/// Maximum number of steps in a JSON pointer. Documents used for sharding are flat and need few.
pub const SHARD_POINTER_TOKENS_MAX: usize = 32;

/// Maximum size of a route's compiled regular expression in bytes.
pub const REGEX_BYTES_MAX: usize = 256 * 1024;

/// Maximum work on conditions and regular expressions while a request is routed, and again for each
/// kind of replacement. A step is one state of an expression at one byte. This is enough for 400
/// ordinary expressions on a path of 16 KB.
pub const MATCH_STEPS_MAX: usize = 1 << 21;

const _: () = assert!(FROM_WORKER_MAX >= 2 * TO_WORKER_MAX + 2);
// The ring has room for at least 16 records of maximum length: twelve strings and a header.
const _: () = assert!(LOG_RING_BYTES >= 16 * (12 * (LOG_TEXT_BYTES_MAX + 2) + 256));
