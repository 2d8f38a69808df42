//! Any bytes as heartbeats, and as the responses of a database to its check.

use std::io::Cursor;

use weir_fixtures::fuzz::fuzz;

use super::*;
use crate::health::database_checks::{mysql, postgresql};

/// Each line is a heartbeat.
#[test]
fn fuzz_target_heartbeat() {
    fuzz("heartbeat", |bytes| {
        let mut world = World::new(&format!("{THREE}[group.check]\nheartbeat_timeout = '2s'\n"));
        for line in bytes.split(|byte| *byte == b'\n').take(8) {
            if let Ok(heartbeat) = serde_json::from_slice(line) {
                let _ = world.hear_claim(&heartbeat);
                world.pass(Duration::from_millis(700), |_| true);
            }
        }
    });
}

#[test]
fn fuzz_target_database() {
    fuzz("database", |bytes| {
        let server = || tokio::io::join(Cursor::new(bytes.to_vec()), tokio::io::sink());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        for user in [None, Some("probe")] {
            let results = [
                runtime.block_on(mysql(server(), user)),
                runtime.block_on(postgresql(server(), user)),
            ];
            for reason in results.into_iter().filter_map(Result::err) {
                let is_printable = reason.text.bytes().all(|byte| matches!(byte, b' '..=b'~'));
                assert!(is_printable && reason.text.len() < 200, "{reason:?}");
            }
        }
    });
}
