//! Routes a hypothetical request by the code that routes real ones, but counts no rate and asks no
//! login.

use std::time::Duration;

use weir_balance::route::decide;
use weir_balance::route::decision::{Decided, Decision, Passage, RouteGate, follow_destination};
use weir_balance::route::shard::Reject;
use weir_balance::route::shard::key::RequestView;
use weir_balance::route::site::RoutePosition;
use weir_balance::table::{Listener, Protocol, Table};
use weir_base::id::ShardIndex;

use super::{HypotheticalRequest, RouteOutcome, identity};

/// The only rejection that can be predicted: the rules do not admit the address of the client.
pub(super) struct AddressDenied;

struct DryGate<'a> {
    listener: &'a Listener,
    sent: &'a HypotheticalRequest,
    now: Duration,
    /// The site of the request, once that is known.
    site: Option<u32>,
    /// The route of the request, once it has passed its login.
    login: Option<RoutePosition>,
}

/// Returns the decision that a worker would make about a request or a connection.
pub(super) fn dry_decision(
    table: &Table,
    listener: &Listener,
    sent: &HypotheticalRequest,
    now: Duration,
) -> Decided<AddressDenied> {
    let mut gate = DryGate {
        listener,
        sent,
        now,
        site: None,
        login: None,
    };
    let decided = match listener.config.protocol {
        Protocol::Http => decide(table, listener, &mut gate),
        Protocol::Tcp => {
            // Most clients ask for the host of their request in the handshake.
            let name = sent.server_name.as_ref().unwrap_or(&sent.host);
            let route = listener.site_of_connection(name.as_bytes());
            if let Err(denied) = gate.check_access(route) {
                return Decided::new(Decision::Rejected(denied), route);
            }
            let destination = route.map_or(listener.relay_to, |at| listener.route(at).destination);
            follow_destination(table, route, destination, &mut gate)
        }
    };
    decided.expect("this gate makes no request wait")
}

impl RouteGate for DryGate<'_> {
    type Rejection = AddressDenied;

    fn view(&self) -> impl RequestView {
        identity::visible(self.listener, self.site, self.login, self.sent)
    }

    fn unix_time(&self) -> Duration {
        self.now
    }

    fn site_on_trial(&mut self, site: u32) -> Option<u32> {
        let trial = self.listener.trial.as_ref()?;
        if !trial.state.is_open() {
            return None;
        }
        trial.site_for(site, self.sent.client?)
    }

    fn enter_site(&mut self, site: u32) {
        self.site = Some(site);
    }

    fn is_misdirected(&self, route: Option<RoutePosition>) -> bool {
        let name = self.sent.server_name.as_deref();
        name.is_some() && self.listener.is_misdirected(route, name)
    }

    /// Admits a request that has no client.
    fn check_access(&mut self, route: Option<RoutePosition>) -> Result<(), AddressDenied> {
        let client = self.sent.client;
        if client.is_some() && !self.listener.admits_address(client, route) {
            return Err(AddressDenied);
        }
        Ok(())
    }

    fn authenticate(&mut self, route: Option<RoutePosition>) -> Passage<AddressDenied> {
        self.login = route;
        Passage::Passes
    }

    /// A hypothetical request has its whole body, so a key that was not found there is missing.
    fn route_by_body(
        &mut self,
        route: Option<RoutePosition>,
        first: ShardIndex,
    ) -> Option<Decided<AddressDenied>> {
        let mut decided = Decided::new(Decision::BadKey(first, Reject::Missing), route);
        decided.matched.shard = Some(first);
        Some(decided)
    }
}

impl From<Decision<AddressDenied>> for RouteOutcome {
    fn from(decision: Decision<AddressDenied>) -> RouteOutcome {
        match decision {
            Decision::Group(group) => RouteOutcome::Group(group),
            Decision::Local => RouteOutcome::Local,
            Decision::Misdirected => RouteOutcome::Misdirected,
            Decision::NoRoute => RouteOutcome::NoRoute,
            Decision::Ambiguous | Decision::Misspelled => RouteOutcome::Ambiguous,
            Decision::BadKey(_, reject) => RouteOutcome::Rejected(reject),
            Decision::Rejected(AddressDenied) => RouteOutcome::Denied,
        }
    }
}
