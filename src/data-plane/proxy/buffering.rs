//! Buffering of bodies, so that slow clients do not occupy backends.
//!
//! | module | content |
//! |---|---|
//! | [`request`] | receives a body before a backend is chosen, and sends it to each attempt |
//! | [`response`] | takes a response from its backend when the client falls behind |
//! | [`body`] | the bytes of one body: blocks in memory, and a file |
//! | [`space`] | the limits for all bodies of the node |
//!
//! Buffering never refuses anything. A body that finds no space passes as it arrives.

pub(super) mod body;
pub(super) mod request;
pub(super) mod response;
pub(super) mod space;

use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_runtime::buffer_files::FileJob;
use weir_runtime::driver::Driver;

use crate::connections::{Next, Role, backlog};
use crate::parts::Parts;
use crate::request_head::Reply;
use crate::requests::Http;

/// Returns a finished job to its body. If that is a response, returns its client's connection with
/// the next step for it.
#[cold]
pub(super) fn job_finished<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    job: FileJob,
) -> Option<(Key, Next)> {
    let (client, conns) = (job.owner, &mut parts.conns);
    let exchange = match conns.find_role(client) {
        Some(Role::Client(client)) => client.exchange.and_then(|id| http.exchanges.at(id)),
        _ => None,
    };
    let Some(exchange) = exchange else {
        job.blocks.into_iter().for_each(|it| conns.give_back(it));
        return None;
    };
    let id = exchange.id;
    let request = exchange.buffered.as_mut().map(|request| &mut request.body);
    let result = if let Some(body) = request.filter(|body| body.owns(&job)) {
        let result = body.job_finished(job, &mut conns.store, conns.driver.buffers());
        result.map(|()| {
            request::advance(http, parts, id);
            None
        })
    } else {
        backlog::job_finished(conns, job).map(|next| Some((client, next)))
    };
    result.unwrap_or_else(|_| {
        http.respond(parts, id, Reply::from(Fault::Overload));
        None
    })
}
