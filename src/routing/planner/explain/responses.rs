//! What CORS, compression, error pages and changed addresses do to the response to a request.

use weir_balance::route::site::Route;
use weir_balance::rules::addresses::{AddressChanges, BackendOrigin};
use weir_balance::rules::{MessageRules, Variables, compression, cors};
use weir_config::ErrorPage;
use weir_state::RuleLines;

use super::HypotheticalRequest;
use super::changes::{EMPTY_RESPONSE, difference};

pub(super) fn cors_changes(
    route: &Route,
    sketch: &HypotheticalRequest,
    variables: &Variables<'_>,
) -> Option<RuleLines> {
    let settings = route.responses.cors.as_ref()?;
    let is_preflight = route.handles_preflight(sketch);
    let head = cors::apply(settings, variables.request, is_preflight, EMPTY_RESPONSE);
    let mut lines = difference(EMPTY_RESPONSE, &head);
    if !lines.iter().any(|line| line.contains("Allow-Origin")) {
        lines.push("no Access-Control headers: the request has no Origin among origins".into());
    }
    response_changes("cors", lines)
}

pub(super) fn address_changes(
    levels: &[&MessageRules],
    variables: &Variables<'_>,
) -> Option<RuleLines> {
    let changes = AddressChanges::new(levels, variables, BackendOrigin::default());
    response_changes("the replacement of addresses", changes.describe())
}

pub(super) fn compression_changes(route: &Route, variables: &Variables<'_>) -> Option<RuleLines> {
    let settings = route.responses.compression.as_ref()?;
    let types = settings.types.join(", ");
    let encoding = match compression::accepted(settings, variables.request).first() {
        Some(coding) => {
            let name = coding.name();
            let length = settings.length_min.0;
            format!("+ Content-Encoding: {name} (for these types, from {length} bytes on)")
        }
        None => "not compressed: the request has no Accept-Encoding among algorithms".to_owned(),
    };
    let vary = format!("+ Vary: Accept-Encoding (for {types})");
    response_changes("compression", vec![vary, encoding])
}

pub(super) fn error_page_changes(pages: &[ErrorPage]) -> Option<RuleLines> {
    let lines = pages.iter().map(|page| {
        let statuses: Vec<String> = page.status.iter().map(u16::to_string).collect();
        let origin = if page.intercept {
            "of weir, and of backends unless it is JSON"
        } else {
            "of weir, but not of backends"
        };
        format!("replaces the body of {} {origin}", statuses.join(", "))
    });
    response_changes("error_page", lines.collect())
}

fn response_changes(by: &str, response: Vec<String>) -> Option<RuleLines> {
    (!response.is_empty()).then(|| RuleLines {
        by: by.to_owned(),
        request: Vec::new(),
        response,
    })
}
