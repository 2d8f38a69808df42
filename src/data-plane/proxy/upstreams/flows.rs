//! The next attempt of a flow of datagrams.

use std::net::SocketAddr;

use rustix::io::Errno;
use weir_balance::backends::attempt::{Attempt, AttemptRequest};
use weir_base::fault::Fault;
use weir_base::id::BackendSlot;
use weir_runtime::udp::SenderAddress;

use super::Upstreams;
use super::connect::connect_from;
use super::failures::is_backend_error;
use super::placement::Placement;
use crate::transport::clock::LoopTime;
use crate::transport::is_local_resource_error;

/// Has the policy choose backends until `send` succeeds with one.
///
/// # Errors
/// The fault to report if no attempt is possible. A lack of descriptors closes no connection for
/// the sake of a datagram, whose source anybody can forge.
pub(crate) fn send_to_next_backend<T>(
    upstreams: &mut Upstreams,
    placement: &mut Placement,
    now: LoopTime,
    mut send: impl FnMut(BackendSlot, &SocketAddr, SenderAddress) -> Result<T, Errno>,
) -> Result<(Attempt, T), Fault> {
    let search = placement.search().ok_or(Fault::NoRoute)?;
    let group = search.group;
    let request = AttemptRequest {
        group,
        affinity: search.affinity,
        text: None,
        now_micros: now.unix_micros(),
        retries_max: search.retries_max,
        has_idle: &|_| false,
    };
    loop {
        let local = &mut upstreams.groups[group.slot().index()];
        let attempt = search.attempts.next(&request, local)?;
        let backend = &group.backends()[attempt.backend.index()];
        let sources = &group.transport().connection.sources;
        let sent = match (backend.address.socket_addr(), search.client) {
            (Some(to), Some(client)) => send(backend.slot, &to, SenderAddress::Client(*client)),
            (Some(to), None) => connect_from(&to, sources, &mut local.source_turn, |source| {
                let sender = source.map_or(SenderAddress::Any, SenderAddress::Local);
                send(backend.slot, &to, sender)
            }),
            // A file of backends can name a unix socket.
            (None, _) => Err(Errno::AFNOSUPPORT),
        };
        match sent {
            Ok(sent) => {
                search
                    .attempts
                    .sent(group, local, &attempt, request.now_micros);
                return Ok((attempt, sent));
            }
            Err(error) if is_local_resource_error(error) => return Err(Fault::Overload),
            Err(error) => {
                if is_backend_error(error) {
                    search
                        .attempts
                        .sent(group, local, &attempt, request.now_micros);
                    search
                        .attempts
                        .failed(attempt.backend, Fault::ConnectFailed);
                } else {
                    search.attempts.skip(attempt.backend);
                }
                upstreams.not_started(group, attempt, error, now)?;
            }
        }
    }
}
