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
use super::spool::space::SpaceUsage;
use super::spool::{BodyBuffer, BodyGrowth};
use super::transfer::Splice;

impl<D: Driver> Connections<D> {
    /// Reports whether the queue of a connection has a backlog.
    #[inline]
    pub(crate) fn has_backlog(&self, key: Key) -> bool {
        self.conns
            .at(key)
            .is_some_and(|conn| conn.out.has_backlog())
    }

    /// Returns the space that the backlog of a connection takes, if it has one.
    pub(crate) fn backlog_usage(&self, key: Key) -> Option<SpaceUsage> {
        self.conns.at(key)?.out.backlog_usage()
    }

    /// Reports whether `source` is not read because `target` has not taken what came before.
    pub(crate) fn holds_up(&self, target: Key, source: Key) -> bool {
        let (Some(target), Some(source)) = (self.conns.at(target), self.conns.at(source)) else {
            return false;
        };
        let is_in_pipe = source.splice.as_deref().is_some_and(Splice::holds_bytes);
        !source.state.is_over() && (is_in_pipe || !source.wants_input && !target.is_flushed())
    }

    /// Makes the empty `body` the backlog of a connection on which a send is pending.
    pub(crate) fn attach_backlog(&mut self, key: Key, mut body: BodyBuffer) {
        if let Some(conn) = self.conns.at_mut(key) {
            debug_assert!(conn.ops.sending, "only a completion continues a backlog");
            body.tail = std::mem::take(&mut conn.out);
            body.count_memory(&self.store);
            conn.out.set_backlog(Box::new(body));
        }
    }

    /// Reports whether a backlog may grow, given that it should have no more than `limit` bytes.
    pub(crate) fn make_backlog_room(&mut self, key: Key, limit: u64) -> bool {
        let Some(body) = self.conns.at_mut(key).and_then(|conn| conn.out.backlog()) else {
            return false;
        };
        body.count_memory(&self.store);
        body.len() < limit
            && body.make_room(&mut self.store, self.driver.buffers()) == BodyGrowth::Permitted
    }

    /// Sends the next block of a backlog, if it is in memory and the one before was sent.
    #[cold]
    pub(super) fn send_backlog(&mut self, key: Key) -> Next {
        let Some(conn) = self.conns.at_mut(key) else {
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
            body.release(self.driver.buffers());
            return self.after_send(key);
        }
        body.read_ahead(&mut self.store, self.driver.buffers());
        conn.out.set_backlog(body);
        self.send_next(key);
        Next::BacklogMoved
    }

    /// Returns a finished job to the backlog that has started it, if that still exists.
    ///
    /// # Errors
    /// If a part of the backlog is lost.
    pub(crate) fn backlog_job_finished(&mut self, job: FileJob) -> Result<Next, Errno> {
        let key = job.owner;
        let body = self.conns.at_mut(key).and_then(|conn| conn.out.backlog());
        let Some(body) = body.filter(|body| body.owns(&job)) else {
            job.blocks
                .into_iter()
                .for_each(|block| self.give_back(block));
            return Ok(Next::Nothing);
        };
        body.job_finished(job, &mut self.store, self.driver.buffers())?;
        Ok(self.send_backlog(key))
    }

    /// Sends as much of `bytes` as the kernel takes at once, past the queue, which must be empty.
    /// Returns the number of bytes sent: 0 unless the connection is a plain socket that works.
    /// After an error the next send fails as well.
    pub(crate) fn send_now(&self, key: Key, bytes: &[IoSlice<'_>]) -> usize {
        let conn = self.conns.at(key).filter(|conn| {
            conn.established && !conn.state.is_over() && conn.sending_half == SendingHalf::Open
        });
        match conn.map(|conn| &conn.transport) {
            Some(Transport::Socket(socket)) if !bytes.is_empty() => {
                self.driver.send_now(socket.as_fd(), bytes).unwrap_or(0)
            }
            _ => 0,
        }
    }
}
