//! The end of a send queue, if it is a buffered body: it may be long, and partly in a file.
//!
//! While a queue has a backlog, all that is sent on its connection joins the backlog, and the queue
//! does not count as empty. So code that sends needs to know nothing of it. The backlog ends when
//! its last block is due to be sent.

use std::io::IoSlice;
use std::os::fd::AsFd;

use rustix::io::Errno;
use weir_base::slab::Key;
use weir_runtime::driver::Driver;
use weir_runtime::fs::buffer_files::FileJob;

use super::Connections;
use super::conn::{Next, SendingHalf, Transport};
use super::quic::QuicRole;
use super::role::Role;
use super::spool::{BodyBuffer, BodyGrowth};
use super::streams::carrier_key;
use super::transfer::Splice;

/// Reports whether the queue of a connection has a backlog.
#[inline]
pub(crate) fn exists<D>(conns: &Connections<D>, key: Key) -> bool {
    conns
        .conns
        .at(key)
        .is_some_and(|conn| conn.out.has_backlog())
}

/// Reports whether `source` is not read because `target` has not taken what came before.
pub(crate) fn holds_up<D>(conns: &Connections<D>, target: Key, source: Key) -> bool {
    let (Some(target), Some(source)) = (conns.conns.at(target), conns.conns.at(source)) else {
        return false;
    };
    let is_in_pipe = source.splice.as_deref().is_some_and(Splice::holds_bytes);
    !source.state.is_over() && (is_in_pipe || !source.wants_input && !target.is_flushed())
}

/// Returns the number of streams on the connection of a client; 1 for HTTP/1.
pub(crate) fn sharers<D: Driver>(conns: &Connections<D>, key: Key) -> u64 {
    match carrier_key(conns, key).and_then(|carrier| conns.find_role(carrier)) {
        Some(Role::Http2(carrier)) => carrier.stream_count().max(1) as u64,
        Some(Role::Quic(QuicRole::Session(carrier))) => carrier.stream_count().max(1) as u64,
        _ => 1,
    }
}

/// Makes the empty `body` the backlog of a connection on which a send is pending.
pub(crate) fn attach<D>(conns: &mut Connections<D>, key: Key, mut body: BodyBuffer) {
    if let Some(conn) = conns.conns.at_mut(key) {
        debug_assert!(conn.ops.sending, "only a completion continues a backlog");
        body.tail = std::mem::take(&mut conn.out);
        body.count_memory(&conns.store);
        conn.out.set_backlog(Box::new(body));
    }
}

/// Reports whether a backlog may grow, given that it should have no more than `limit` bytes.
pub(crate) fn make_room<D: Driver>(conns: &mut Connections<D>, key: Key, limit: u64) -> bool {
    let Some(body) = conns.conns.at_mut(key).and_then(|conn| conn.out.backlog()) else {
        return false;
    };
    body.count_memory(&conns.store);
    body.len() < limit
        && body.make_room(&mut conns.store, conns.driver.buffers()) == BodyGrowth::Permitted
}

/// Sends the next block of a backlog, if it is in memory and the one before was sent.
#[cold]
pub(super) fn send_next<D: Driver>(conns: &mut Connections<D>, key: Key) -> Next {
    let Some(conn) = conns.conns.at_mut(key) else {
        return Next::Nothing;
    };
    let Some(mut body) = conn.out.take_backlog() else {
        return Next::Nothing;
    };
    if conn.out.is_empty()
        && let Some(block) = body.pop()
    {
        conn.out.push(block);
    }
    if body.is_empty() {
        body.release(&conns.store, conns.driver.buffers());
        return conns.after_send(key);
    }
    body.read_ahead(&mut conns.store, conns.driver.buffers());
    conn.out.set_backlog(body);
    conns.send_next(key);
    Next::BacklogMoved
}

/// Returns a finished job to the backlog that has started it, if that still exists.
///
/// # Errors
/// If a part of the backlog is lost.
pub(crate) fn job_finished<D: Driver>(
    conns: &mut Connections<D>,
    job: FileJob,
) -> Result<Next, Errno> {
    let key = job.owner;
    let body = conns.conns.at_mut(key).and_then(|conn| conn.out.backlog());
    let Some(body) = body.filter(|body| body.owns(&job)) else {
        job.blocks
            .into_iter()
            .for_each(|block| conns.give_back(block));
        return Ok(Next::Nothing);
    };
    body.job_finished(job, &mut conns.store, conns.driver.buffers())?;
    Ok(send_next(conns, key))
}

/// Sends as much of `bytes` as the kernel takes at once, past the queue, which must be empty.
/// Returns the number of bytes sent: 0 unless the connection is a plain socket that works. After an
/// error the next send fails as well.
pub(crate) fn send_now<D: Driver>(
    conns: &Connections<D>,
    key: Key,
    bytes: &[IoSlice<'_>],
) -> usize {
    let conn = conns.conns.at(key).filter(|conn| {
        conn.established && !conn.state.is_over() && conn.sending_half == SendingHalf::Open
    });
    match conn.map(|conn| &conn.transport) {
        Some(Transport::Socket(socket)) if !bytes.is_empty() => {
            conns.driver.send_now(socket.as_fd(), bytes).unwrap_or(0)
        }
        _ => 0,
    }
}
