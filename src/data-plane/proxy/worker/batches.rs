//! Long bodies that cannot be spliced: a batch of blocks is received, handled and sent before the
//! next event, while it is in the cache. `transport/batch.rs` makes the system calls.

use weir_base::limits::BUFFER_BYTES;
use weir_base::slab::Key;
use weir_runtime::driver::{Driver, Event};

use super::data_plane::DataPlane;
use super::memory;
use crate::transport::Role;
use crate::transport::batch::{BATCH_REST_MAX, ReceivedBatch};

/// Handles the blocks that have arrived behind a full one, whose receive has ended.
#[inline(never)]
pub(super) fn receive<D: Driver>(plane: &mut DataPlane<D>, key: Key) {
    // Postponed frames must not be overtaken.
    memory::check_when_due(plane);
    if !plane.cx.conns.can_receive_batch(key) {
        return;
    }
    let count = bytes_wanted(plane, key).unwrap_or(0) / BUFFER_BYTES;
    if count == 0 {
        return;
    }
    match plane.cx.conns.receive_batch(key, count) {
        Ok(ReceivedBatch::Plain(blocks)) => {
            while let Some(block) = plane.cx.conns.batches.next_block() {
                let more = plane.cx.conns.batches.has_blocks(key);
                plane.block_received(key, block, more);
                memory::check_when_due(plane);
            }
            if blocks <= 1 {
                // At the end of the iteration, it may share a packet with other streams.
                return;
            }
        }
        Ok(ReceivedBatch::Records(progress)) => plane.tls_progress(key, progress),
        Err(error) => plane.handle_own(Event::ReceiveEnded {
            key,
            error: Some(error),
        }),
    }
    plane.serve_streams();
}

/// Carries out the next delayed send; returns false if there is none.
pub(super) fn send_next<D: Driver>(plane: &mut DataPlane<D>) -> bool {
    let cx = &mut plane.cx;
    let Some(batch) = cx.conns.send_batch() else {
        return false;
    };
    if let Some(Role::Upstream(upstream)) = cx.conns.role(batch.key)
        && let Some(stats) = cx.upstreams.stats(upstream.slot)
    {
        stats.bytes_sent.add(batch.unreported as u64);
    }
    if let Some(completion) = batch.completion {
        plane.handle_own(completion);
    }
    plane.cx.conns.batches.end_send();
    true
}

/// Returns how many bytes of `source` can be passed on now.
fn bytes_wanted<D: Driver>(plane: &mut DataPlane<D>, source: Key) -> Option<usize> {
    let target = match plane.cx.conns.role(source)? {
        // Its windows limit what it can bring.
        Role::Http2(_) => return Some(BATCH_REST_MAX),
        Role::Client(client) => {
            let exchange = plane.http.exchange(client.exchange?)?;
            if exchange.has_request() {
                return None;
            }
            exchange.upstream()?
        }
        Role::Upstream(upstream) => {
            let exchange = plane.http.exchange(upstream.exchange?)?;
            if exchange.response().compressed().is_some() {
                return None;
            }
            exchange.client()
        }
        Role::Relay(_) => plane.relays.transfer_target(&plane.cx, source)?.0,
        Role::Cancel(_) | Role::Udp | Role::ProxyHeader(_) | Role::Quic(_) => return None,
    };
    Some(plane.cx.conns.room_for_batch(target))
}
