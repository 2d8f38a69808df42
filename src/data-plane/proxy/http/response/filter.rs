//! Decides whether the body of a response is compressed, or replaced by an error page.
//!
//! A page replaces the body before the rules for responses apply. Compression is decided after
//! them, so a rule that sets Content-Type, Content-Encoding or `Cache-Control: no-transform`
//! counts, and none can remove what a compressed response needs.

use weir_balance::rules::{RuleError, compression, page};
use weir_http::{Method, Version};
use weir_runtime::driver::Driver;

use super::sessions::mark_session;
use crate::context::WorkerContext;
use crate::exchange::{BodyFilter, CompressedBody, Exchange};
use crate::http::compressor::Compressor;
use crate::http::rules::{edit_addresses, edit_response, visible_request, with_variables};

/// Returns the head of a backend's final response after all changes, with the page behind it if
/// that replaces the body.
#[inline(never)]
pub(super) fn finish_head<D: Driver>(
    cx: &WorkerContext<D>,
    compressor: &Compressor,
    exchange: &mut Exchange,
    head: Vec<u8>,
) -> Result<Vec<u8>, RuleError> {
    let Some(facts) = exchange.facts() else {
        return Ok(head);
    };

    let mut head = edit_addresses(exchange, mark_session(exchange, head))?;
    let filter = if let Some((kind, text)) = intercepting_page(exchange, &head) {
        head = edit_response(
            exchange,
            facts,
            page::replaced_head(&head, kind, text.len()),
        )?;
        let text = if exchange.info().method == Method::Head {
            ""
        } else {
            &text
        };
        head.extend_from_slice(text.as_bytes());
        Some(BodyFilter::Replace { length: text.len() })
    } else {
        head = edit_response(exchange, facts, head)?;
        compress(cx, compressor, exchange, &mut head).map(BodyFilter::Compress)
    };
    if let Some(filter) = filter {
        exchange.response_mut().set_filter(filter);
    }
    Ok(head)
}

/// Returns the media type and the text of the page that replaces the body of a response.
fn intercepting_page<'e>(exchange: &'e Exchange, head: &[u8]) -> Option<(&'e str, String)> {
    if exchange.summary().status < 400 || exchange.info().grpc.is_some() {
        return None;
    }
    let mut pages = exchange
        .listener()?
        .error_pages(exchange.info().route)
        .iter();
    let found =
        pages.find(|page| page.intercept && page.status.contains(&exchange.summary().status))?;
    if !page::may_replace(head) {
        return None;
    }
    let (kind, text) = found.page();
    let text = with_variables(exchange, |variables| {
        page::render(kind, text, variables).into_owned()
    });
    Some((kind, text))
}

/// Changes the head of a response as compression demands; returns the body if one is compressed.
fn compress<D: Driver>(
    cx: &WorkerContext<D>,
    compressor: &Compressor,
    exchange: &Exchange,
    head: &mut Vec<u8>,
) -> Option<Box<CompressedBody>> {
    let route = exchange.listener()?.route(exchange.info().route?);
    let settings = route.responses.compression.as_ref()?;
    let codings = compression::negotiate(
        settings,
        visible_request(exchange),
        exchange.summary().status,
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
        cx.conns.stats.compression.skipped.inc();
        return None;
    }
    let has_body = exchange.info().method != Method::Head;
    *head = compression::compressed_head(head, has_body);
    if !has_body {
        CompressedBody::name_coding(head, codings[0]);
    }
    has_body.then(|| Box::new(CompressedBody::new(codings)))
}
