//! What access rules decide about a request, and the rate limits that count it.

use std::net::IpAddr;

use weir_balance::admission::access::AccessRules;
use weir_balance::route::site::RoutePosition;
use weir_balance::table::Listener;
use weir_config::{Authentication, RateLimit};

/// The effect of access rules on a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessExplanation {
    /// The listener, site or route whose rules reject the client, such as `route api`.
    pub denied_by: Option<String>,
    /// The listener, site and route that admit only some clients, if the request has no client.
    pub depends_on_client: Vec<String>,
    /// The rate limits of the request, in their order, with their exemptions.
    pub rate_limits: Vec<String>,
    /// The kind of authentication that the route requires, if any.
    pub authentication: Option<&'static str>,
    /// True if the client gets the cookies that the service of `forward_auth` sets.
    pub passes_cookies: bool,
}

/// Explains the access rules of a listener, and those of a site and its route. Without an address,
/// the client is not rejected.
pub(super) fn explain(
    listener: &Listener,
    at: Option<RoutePosition>,
    client: Option<IpAddr>,
) -> AccessExplanation {
    let mut explanation = AccessExplanation::default();
    let limits = &listener.config.rate_limits;
    let name = format!("listener {}", listener.config.name);
    let mut levels = vec![(name, listener.clients.access.as_ref(), limits)];
    if let Some(at) = at {
        let site = listener.site(at);
        let route = listener.route(at);
        let name = format!("site {}", site.name());
        levels.push((name, site.access.as_deref(), &site.config.rate_limits));
        if let Some(config) = site.config.routes.get(at.route as usize) {
            let name = format!("route {}", route.name);
            levels.push((name, route.access.as_deref(), &config.rate_limits));
        }
        let rules = route.authentication.as_ref();
        explanation.authentication = rules.map(|rules| match rules.method {
            Authentication::Basic(_) => "basic_auth",
            Authentication::Forward(_) => "forward_auth",
            Authentication::Jwt(_) => "jwt",
        });
        explanation.passes_cookies = rules.is_some_and(
            |rules| matches!(&rules.method, Authentication::Forward(it) if it.pass_cookies),
        );
    }
    for (name, rules, limits) in levels {
        match (rules, client) {
            (Some(rules), Some(client)) if !rules.admits(client) => {
                explanation.denied_by = Some(name);
                break;
            }
            (Some(rules), None) if rules.rejects_addresses() => {
                explanation.depends_on_client.push(name.clone());
            }
            _ => {}
        }
        let rates = rules.map_or(&[][..], AccessRules::rates);
        for (limit, rate) in limits.iter().zip(rates) {
            let exemption = match client {
                Some(client) if !rate.counts(client) => "; this client is exempt".to_owned(),
                Some(_) => String::new(),
                None => describe_exemptions(limit),
            };
            let line = format!("{name}: {limit}{exemption}");
            explanation.rate_limits.push(line);
        }
    }
    explanation
}

fn describe_exemptions(limit: &RateLimit) -> String {
    match &limit.exempt[..] {
        [] => String::new(),
        [only] => format!("; exempt: {only}"),
        [first, others @ ..] => format!("; exempt: {first} and {} more", others.len()),
    }
}
