//! Responses whose body is not that of the backend: compressed, or replaced by an error page.
//!
//! A page replaces the body before the rules for responses apply. Compression is decided after
//! them, so a rule that sets Content-Type, Content-Encoding or `Cache-Control: no-transform`
//! counts, and none can remove what a compressed response needs.

use weir_balance::rules::{compression, page};
use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_http::{Method, Version};
use weir_runtime::driver::Driver;

use crate::exchange::{ChangedBody, ClientBytes, CompressedBody, Event, Exchange, RefusalCause};
use crate::http::Http;
use crate::http::compressor::Compressor;
use crate::http::dispatch::events::on_event;
use crate::http::rules::{edit_addresses, edit_response, request_of, with_variables};
use crate::parts::Parts;
use crate::transport::ExchangeId;

/// Returns the head of a backend's final response after all changes, with the page behind it if
/// that replaces the body.
#[inline(never)]
pub(crate) fn finish_head<D: Driver>(
    parts: &Parts<D>,
    compressor: &Compressor,
    exchange: &mut Exchange,
    head: Vec<u8>,
) -> Vec<u8> {
    let Some(facts) = exchange.facts() else {
        return head;
    };
    if facts.defers_response_rules {
        return head;
    }
    let mut head = edit_addresses(exchange, head);
    let body = if let Some((kind, text)) = intercepting_page(exchange, &head) {
        head = edit_response(
            exchange,
            facts,
            page::replaced_head(&head, kind, text.len()),
        );
        let text = if exchange.info().method == Method::Head {
            ""
        } else {
            &text
        };
        head.extend_from_slice(text.as_bytes());
        Some(ChangedBody::Replaced(text.len()))
    } else {
        head = edit_response(exchange, facts, head);
        compress(parts, compressor, exchange, &mut head).map(ChangedBody::Compressed)
    };
    if let Some(body) = body {
        exchange.response.extract_content();
        exchange.changed_body = Some(Box::new(body));
    }
    head
}

/// Returns the media type and the text of the page that replaces the body of a response.
fn intercepting_page<'e>(exchange: &'e Exchange, head: &[u8]) -> Option<(&'e str, String)> {
    if exchange.outcome().status < 400 || exchange.info().grpc.is_some() {
        return None;
    }
    let mut pages = exchange
        .listener()?
        .error_pages(exchange.info().route)
        .iter();
    let found =
        pages.find(|page| page.intercept && page.status.contains(&exchange.outcome().status));
    let (kind, text) = found.filter(|_| page::may_replace(head))?.page();
    let text = with_variables(exchange, |it| page::render(kind, text, it).into_owned());
    Some((kind, text))
}

/// Changes the head of a response as compression demands; returns the body if one is compressed.
fn compress<D: Driver>(
    parts: &Parts<D>,
    compressor: &Compressor,
    exchange: &Exchange,
    head: &mut Vec<u8>,
) -> Option<CompressedBody> {
    let route = exchange.listener()?.route(exchange.info().route?);
    let settings = route.responses.compression.as_ref()?;
    let codings = compression::negotiate(
        settings,
        request_of(exchange),
        exchange.outcome().status,
        head,
    );
    // Without chunks, a client of HTTP/1.0 could not keep its connection.
    if codings.is_empty()
        || exchange.info().version == Version::Http10
        || exchange.info().grpc.is_some()
    {
        return None;
    }
    if compressor.is_behind() {
        parts.conns.stats.compression.skipped.inc();
        return None;
    }
    let has_body = exchange.info().method != Method::Head;
    *head = compression::compressed_head(head, has_body);
    if !has_body {
        CompressedBody::name_coding(head, codings[0]);
    }
    has_body.then(|| CompressedBody::new(codings))
}

/// Handles bytes of a body from the backend `key`. `head` is empty unless they came with it.
#[inline(never)]
pub(crate) fn relay<D: Driver>(
    http: &mut Http,
    parts: &mut Parts<D>,
    id: ExchangeId,
    key: Key,
    head: Vec<u8>,
    input: &[u8],
) {
    let Some(exchange) = http.exchanges.at(id) else {
        return;
    };
    let Some(ChangedBody::Compressed(body)) = exchange.changed_body.as_deref_mut() else {
        // As in nginx, the page does not wait for the rest of the body that it replaces. The
        // connection is used again only if there is no rest.
        let taken = exchange.response.transcode(input, &mut Vec::new());
        let response = &exchange.response;
        let is_clean = taken == Ok(input.len()) && response.is_done() && !response.was_legacy();
        exchange.send_to_client(&mut parts.conns, parts.worker, ClientBytes::Bytes(&head));
        return http.response_done(parts, id, is_clean);
    };
    let result = body.receive(head, &mut exchange.response, input);
    http.compressor.enqueue(id, body);
    match result {
        Ok(taken) => {
            if body.is_full() && !exchange.response.is_done() {
                parts.conns.pause_reading(key);
            }
            let is_clean = taken == input.len() && !exchange.response.was_legacy();
            http.response_progress(parts, id, key, is_clean);
        }
        Err(refusal) => {
            exchange.set_refusal(RefusalCause::Response(refusal.reason));
            on_event(http, parts, id, Event::BrokeOff(Fault::UpstreamBadResponse));
        }
    }
}

/// Returns the body of a response that is being compressed.
#[inline]
pub(crate) fn compressed(exchange: &mut Exchange) -> Option<&mut CompressedBody> {
    match exchange.changed_body.as_deref_mut()? {
        ChangedBody::Compressed(body) => Some(body),
        ChangedBody::Replaced(_) => None,
    }
}
