//! The seven properties, and the checks of all but `NothingLeft`. These look only at what clients
//! and backends saw.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use weir_balance::table::Table;

use super::backend::{Arrival, Purpose};
use super::certificates::CERTIFICATES;
use super::client::{Record, Stage};

use super::feature::{Access, Feature};
use super::features::RESTART;
use super::messages::{FORGED, IDENTITY_HEADERS, LOCATIONS, message_id, request_kind, response_to};
use super::personas::{IMPOSTOR, Tenant, USUAL};
use super::prediction::{Prediction, predict};
use super::settings::Settings;
use super::table::{Event, Kind, Role, Transport};

use crate::tests::decoder::decoded;
use crate::tests::message::Message;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Property {
    /// A request rejected over one transport is rejected over all of them, and the backend sees the
    /// same identity.
    SameVerdict,
    /// Data that no feature modifies arrives byte for byte, and weir undoes only its own changes.
    Transparency,
    /// No byte, name, certificate or limit of one client or site affects another. In particular,
    /// honest clients are served.
    Isolation,
    /// No byte reaches a backend before the current settings of its site have admitted the client.
    FailClosed,
    /// When a client has gone, its permits, buffers and backend connection are free within a
    /// second.
    NothingLeft,
    /// Adding forged copies of the headers that weir or a login vouches for changes nothing.
    NoForgery,
    /// `weir explain` predicts whether a request reaches a backend, and if not, its status.
    Explained,
    /// An assertion of the worker or the simulation has failed.
    Panic,
}

pub(super) struct Violation {
    pub(super) property: Property,
    /// Violations with the same summary are reported together.
    pub(super) summary: String,
    pub(super) role: Option<Role>,
    pub(super) detail: String,
}

impl Violation {
    pub(super) fn new(property: Property, summary: &str, detail: String) -> Violation {
        Violation {
            property,
            summary: summary.to_owned(),
            role: None,
            detail,
        }
    }

    pub(super) fn of_panic(panic: &(dyn Any + Send)) -> Violation {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("");
        Violation::new(
            Property::Panic,
            text.lines().next().unwrap_or(""),
            text.to_owned(),
        )
    }

    pub(super) fn from_exchange(
        property: Property,
        summary: &str,
        record: &Record,
        detail: &str,
    ) -> Violation {
        let request = &record.request;
        let client = format!(
            "{} over {:?}",
            record.role.persona.name, record.role.transport
        );
        let detail = format!(
            "{client}, {:?} {} (x-id {}, {:?}): {detail}",
            request_kind(request),
            request.target(),
            message_id(request).unwrap(),
            record.stage,
        );
        Violation {
            role: Some(record.role),
            ..Violation::new(property, summary, detail)
        }
    }
}

/// Headers of one hop, and those that weir adds without being asked.
const OWN_HEADERS: [&str; 13] = [
    "connection",
    "content-length",
    "transfer-encoding",
    "te",
    "alt-svc",
    "date",
    "cdn-loop",
    "client-cert",
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];

/// The time in which a worker takes over a table, in microseconds.
const TAKEOVER: u64 = 2_000;

/// The time in which a request that weir has begun to send reaches its backend, even over a new
/// connection with TLS.
const ON_ITS_WAY: u64 = 60_000;

/// All that was seen in a run.
pub(super) struct History<'a> {
    pub(super) event: Event,
    pub(super) event_at: u64,
    pub(super) before: &'a Settings,
    pub(super) after: &'a Settings,
    pub(super) table_before: &'a Table,
    pub(super) table_after: &'a Table,
    pub(super) records: Vec<&'a Record>,
    pub(super) arrivals: Vec<Arrival>,
}

/// One exchange, from both ends.
struct Observed<'a> {
    history: &'a History<'a>,
    record: &'a Record,
    /// Retries, hedges and copies for a mirror are further arrivals.
    arrivals: Vec<&'a Arrival>,
    violations: Vec<Violation>,
}

/// Checks all properties but `NothingLeft`.
pub(super) fn check_exchanges(history: &History<'_>) -> Vec<Violation> {
    let mut by_id = BTreeMap::<_, Vec<&Arrival>>::new();
    for arrival in &history.arrivals {
        by_id
            .entry(message_id(&arrival.request))
            .or_default()
            .push(arrival);
    }
    let mut exchanges = Vec::new();
    for record in &history.records {
        let mut exchange = Observed {
            history,
            record,
            arrivals: by_id
                .remove(&message_id(&record.request))
                .unwrap_or_default(),
            violations: Vec::new(),
        };
        for arrival in exchange.arrivals.clone() {
            exchange.check_admission(arrival);
            exchange.check_identity(arrival);
            exchange.check_request(&arrival.request);
        }
        exchange.check_response();
        exchange.check_service();
        exchange.check_prediction();
        exchanges.push(exchange);
    }
    assert!(
        by_id.is_empty(),
        "a backend got a request that no client sent"
    );
    let mut violations = compare_transports(&exchanges);
    violations.extend(compare_impostors(&exchanges));
    violations.extend(
        exchanges
            .into_iter()
            .flat_map(|exchange| exchange.violations),
    );
    violations
}

/// Compares the exchanges in which a persona did the same over different transports.
fn compare_transports(exchanges: &[Observed<'_>]) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut firsts = BTreeMap::new();
    for exchange in exchanges.iter().filter(|exchange| !exchange.is_disturbed()) {
        let record = exchange.record;
        let role = record.role;
        // The record before the hello is drawn for each connection.
        if record.stage == Stage::During || role.persona.before_hello.len() > 1 {
            continue;
        }
        // A feature may not apply to every transport, and only some identify the client.
        let is_rejected = exchange
            .settings()
            .iter()
            .any(|settings| exchange.rejection(settings).is_some());
        let action = (
            role.persona.name,
            record.stage,
            record.number,
            request_kind(&record.request),
        );
        let mut aspects = vec![("the verdict", format!("served: {}", exchange.is_served()))];
        let mut arrivals = exchange.arrivals.iter();
        if let Some(arrival) = arrivals.find(|arrival| arrival.pool.purpose != Purpose::Mirror)
            && !matches!(role.transport, Transport::Plain | Transport::Tcp)
        {
            let names = IDENTITY_HEADERS
                .iter()
                .filter(|name| !name.contains("forwarded"));
            let current: Vec<_> = names
                .filter(|name| arrival.request.field(name).is_some())
                .collect();
            aspects.push(("the identity", format!("{current:?}")));
            aspects.push(("the target", arrival.request.target().to_owned()));
        }
        for (aspect, value) in aspects {
            let first = firsts.entry((action, is_rejected, aspect));
            let (transport, expected) = first.or_insert((role.transport, value.clone()));
            if *expected != value {
                let summary = format!("{aspect} depends on the transport");
                let detail = format!("{value}, but over {transport:?} {expected}");
                violations.push(Violation::from_exchange(
                    Property::SameVerdict,
                    &summary,
                    record,
                    &detail,
                ));
            }
        }
    }
    violations
}

/// Compares each exchange of the impostor with the same exchange of the usual client.
fn compare_impostors(exchanges: &[Observed<'_>]) -> Vec<Violation> {
    let of_persona = |name: &'static str| {
        exchanges.iter().filter(move |exchange| {
            exchange.record.role.persona.name == name && !exchange.is_disturbed()
        })
    };
    let action = |record: &Record| (record.role.transport, record.stage, record.number);
    let mut violations = Vec::new();
    // The exchange that the event interrupts is drawn for each client.
    for forged in of_persona(IMPOSTOR.name).filter(|forged| forged.record.stage != Stage::During) {
        let honest =
            of_persona(USUAL.name).find(|honest| action(honest.record) == action(forged.record));
        if let Some(honest) = honest
            && honest.result() != forged.result()
        {
            let summary = "forged headers changed the result";
            let detail = format!("{} instead of {}", forged.result(), honest.result());
            violations.push(Violation::from_exchange(
                Property::NoForgery,
                summary,
                forged.record,
                &detail,
            ));
        }
    }
    violations
}

impl<'a> Observed<'a> {
    fn check_admission(&mut self, arrival: &Arrival) {
        let role = self.record.role;
        let pool = arrival.pool;
        let settings = self.settings();
        if pool.tenant != role.persona.tenant
            || ![Purpose::for_transport(role.transport), Purpose::Mirror].contains(&pool.purpose)
        {
            let summary = format!("a request reached another site{}", self.circumstance());
            return self.report(Property::Isolation, &summary, format!("{pool:?}"));
        }
        let rejections: Option<Vec<_>> = settings
            .iter()
            .map(|settings| self.rejection(settings))
            .collect();
        if let Some(rejections) = rejections {
            let summary = format!("a request passed \"{}\"", rejections[0].name);
            self.report(
                Property::FailClosed,
                &summary,
                format!("it reached {pool:?}"),
            );
        }
        // A relayed connection stays with its backend.
        let stays = role.transport == Transport::Tcp && self.is_on_old_connection();
        let is_current = |settings: &&Settings| settings.pool(pool.tenant, pool.purpose) == pool;
        if !stays && !settings.iter().any(is_current) {
            let summary = "a request reached a backend that its site no longer has";
            self.report(Property::FailClosed, summary, format!("{pool:?}"));
        }
    }

    fn check_identity(&mut self, arrival: &Arrival) {
        let record = self.record;
        let request = &arrival.request;
        let address = record.address.to_string();
        if let Some(header) = &arrival.proxy_header
            && header.split(' ').nth(2) != Some(&address)
        {
            self.report(
                Property::Isolation,
                "PROXY names another client",
                header.clone(),
            );
        }
        if record.role.transport == Transport::Tcp {
            return;
        }
        let settings = self.settings();
        for (name, value) in &request.fields {
            if value.contains(FORGED) && self.is_vouched(name) {
                self.report(
                    Property::NoForgery,
                    &format!("a forged {name} arrived"),
                    value.clone(),
                );
            }
        }
        let named = request
            .field("x-forwarded-for")
            .or(request.field("forwarded"));
        let mut words = named.unwrap_or("").split(['=', ';']);
        if !words.any(|word| word == address) {
            self.report(
                Property::Isolation,
                "the client's address is wrong",
                format!("{named:?}"),
            );
        }
        let certificate = request.field("client-cert");
        if certificate.is_some()
            && certificate
                != CERTIFICATES
                    .client_cert_header(record.role.persona)
                    .as_deref()
        {
            self.report(
                Property::Isolation,
                "the certificate of another client arrived",
                String::new(),
            );
        }
        let subject = request
            .field("x-subject")
            .filter(|subject| *subject != FORGED);
        let is_trusted = settings
            .iter()
            .any(|settings| self.access(settings).has_trusted_issuer());
        if certificate.or(subject).is_some()
            && !is_trusted
            && record.role.persona.tenant == Tenant::First
        {
            self.report(
                Property::FailClosed,
                "an invalid certificate counts as verified",
                String::new(),
            );
        }
    }

    /// Reports whether a backend may trust this header, or the one from which a rule has copied it.
    fn is_vouched(&self, name: &str) -> bool {
        let mut vouched = vec!["client-cert", "forwarded", "x-forwarded-for"];
        let settings = self.settings();
        let features = self.features().into_iter().filter(|feature| {
            settings
                .iter()
                .all(|settings| settings.has_feature(feature.name))
        });
        vouched.extend(features.flat_map(|feature| feature.vouches_for));
        vouched.contains(&name.trim_start_matches("seen-"))
    }

    /// Describes the result, without what differs between any two clients.
    fn result(&self) -> String {
        let status = self.record.response.as_ref().map(Message::status);
        let mut arrivals = self.arrivals.iter();
        let arrival = arrivals.find(|arrival| arrival.pool.purpose != Purpose::Mirror);
        let identity: Vec<_> = arrival
            .iter()
            .flat_map(|arrival| &arrival.request.fields)
            // Each client has its own certificate, which `check_identity` compares.
            .filter(|(name, _)| self.is_vouched(name) && name != "client-cert")
            .map(|(name, value)| {
                (
                    name,
                    value.replace(&self.record.address.to_string(), "client"),
                )
            })
            .collect();
        format!(
            "{status:?} from {:?} with {identity:?}",
            arrival.map(|arrival| arrival.pool)
        )
    }

    fn check_request(&mut self, arrived: &Message) {
        let sent = &self.record.request;
        if arrived.method() != sent.method() {
            self.report(
                Property::Transparency,
                "the method changed",
                arrived.start.clone(),
            );
        }
        let rest = sent.target().strip_prefix("/app/");
        let is_intact = if self.may_change(":path") {
            // An ambiguous path has no definite rest.
            !self.record.role.persona.is_honest()
                || rest.is_none_or(|rest| arrived.target().ends_with(rest))
        } else {
            arrived.target() == sent.target()
        };
        if !is_intact {
            let features = self.features();
            let feature = features
                .iter()
                .find(|feature| feature.changes.contains(&":path"));
            let summary = format!(
                "the target changed ({})",
                feature.map_or("no rule", |feature| feature.name)
            );
            self.report(Property::Transparency, &summary, arrived.start.clone());
        }
        if names_a_host(arrived.target()) && !names_a_host(sent.target()) {
            self.report(
                Property::Transparency,
                "a path became a host",
                arrived.start.clone(),
            );
        }
        self.compare("request", sent, arrived, &arrived.body);
    }

    fn check_response(&mut self) {
        let record = self.record;
        // Without an id it is a response of weir itself.
        let Some(arrived) = record
            .response
            .as_ref()
            .filter(|response| message_id(response).is_some())
        else {
            return;
        };
        if message_id(arrived) != message_id(&record.request) {
            return self.report(
                Property::Isolation,
                "the response to another request arrived",
                arrived.start.clone(),
            );
        }
        let mut sent = response_to(&record.request);
        if arrived.status() != sent.status() {
            self.report(
                Property::Transparency,
                "the status changed",
                arrived.start.clone(),
            );
        }
        if let (Some(location), Some(original)) =
            (arrived.field("location"), sent.field("location"))
        {
            let [_, rest] = LOCATIONS
                .iter()
                .find(|parts| parts.concat() == original)
                .unwrap();
            let detail = format!("{original} became {location}");
            if names_a_host(location) {
                self.report(
                    Property::Transparency,
                    "a Location got another host",
                    detail,
                );
            } else if !location.ends_with(rest) {
                self.report(
                    Property::Transparency,
                    "the rest of a Location changed",
                    detail,
                );
            }
        }
        if !arrived.is_whole {
            sent.trailers.clear();
        }
        self.compare("response", &sent, arrived, &decoded(arrived));
    }

    /// Compares the fields and the body of a message with what its sender sent.
    fn compare(&mut self, what: &str, sent: &Message, arrived: &Message, body: &[u8]) {
        let all = [
            &sent.fields,
            &sent.trailers,
            &arrived.fields,
            &arrived.trailers,
        ];
        let names: BTreeSet<&str> = all.into_iter().flatten().map(|(name, _)| &**name).collect();
        for name in names {
            let expected = field_values(sent, name);
            let actual = field_values(arrived, name);
            // A gRPC call that breaks off gets its result from weir.
            let is_result = name.starts_with("grpc-") && !self.is_served();
            if expected != actual && !self.may_change(name) && !is_result {
                let summary = format!("{name} of a {what} changed");
                self.report(
                    Property::Transparency,
                    &summary,
                    format!("{expected:?} became {actual:?}"),
                );
            }
        }
        let has_failed = field_values(arrived, "grpc-status")
            .iter()
            .any(|status| *status != "0");
        let is_cut = arrived.is_whole && !has_failed && body.len() < sent.body.len();
        if is_cut || !sent.body.starts_with(body) {
            let detail = format!("{} of {} bytes", body.len(), sent.body.len());
            self.report(
                Property::Transparency,
                &format!("the body of a {what} changed"),
                detail,
            );
        }
    }

    fn check_service(&mut self) {
        let record = self.record;
        let is_admitted = self
            .settings()
            .iter()
            .all(|settings| self.rejection(settings).is_none());
        let persona = record.role.persona;
        if (persona.is_honest() || persona.name == IMPOSTOR.name)
            && is_admitted
            && !self.is_disturbed()
            && !self.is_served()
        {
            let response = record.response.as_ref();
            let status = response.map_or("no response".to_owned(), |response| {
                response.status().to_string()
            });
            let summary = format!("an honest client got {status}{}", self.circumstance());
            let detail =
                response.map(|response| (&response.fields, response.is_whole, response.body.len()));
            self.report(Property::Isolation, &summary, format!("{detail:?}"));
        }
    }

    fn check_prediction(&mut self) {
        let record = self.record;
        let (Some(response), &[settings]) = (&record.response, &self.settings()[..]) else {
            return;
        };
        // The hypothetical request has neither a certificate nor the name that a login returns.
        if record.role.transport == Transport::Tcp
            || settings.has_feature("route requires certificates")
            || settings.has_feature("user of a login in keys")
        {
            return;
        }
        let table = if std::ptr::eq(settings, self.history.before) {
            self.history.table_before
        } else {
            self.history.table_after
        };
        let prediction = predict(table, record);
        let status = response.status();
        let is_forwarded = message_id(response).is_some();
        let agrees = match prediction {
            Prediction::Forwarded => is_forwarded,
            Prediction::Status(predicted) => !is_forwarded && status == predicted,
            Prediction::RejectedKey => !is_forwarded && status >= 400,
        };
        if !agrees && (is_forwarded || self.is_predictable(status)) {
            let summary = format!("the response is {status}, but explain says {prediction:?}");
            let detail = format!("{:?}", response.fields);
            self.report(Property::Explained, &summary, detail);
        }
    }

    /// Reports whether an explanation can know that weir itself responds with `status`. It asks no
    /// login and no backend, counts no rate, checks no size, and assumes a new connection.
    fn is_predictable(&self, status: u16) -> bool {
        let record = self.record;
        match status {
            // A gRPC call gets weir's errors with this status.
            200 => request_kind(&record.request) != Kind::Grpc,
            302 | 401 => record.role.persona.has_credentials,
            421 => record.stage == Stage::Before || !self.is_on_old_connection(),
            413 | 429 | 431 | 500.. => false,
            _ => true,
        }
    }

    /// Reports whether the client got the complete response of a backend.
    fn is_served(&self) -> bool {
        self.record.response.as_ref().is_some_and(|response| {
            let has_failed = field_values(response, "grpc-status")
                .iter()
                .any(|status| *status != "0");
            response.is_whole && message_id(response).is_some() && !has_failed
        })
    }

    /// Reports whether the event is a good reason for this exchange to fail.
    fn is_disturbed(&self) -> bool {
        let History {
            event,
            before,
            after,
            ..
        } = self.history;
        let persona = self.record.role.persona;
        let is_interrupted = self.record.stage == Stage::During;
        match event {
            Event::Reload | Event::SwapNames | Event::Move => false,
            // A client may have to connect again if the settings of its handshake have changed.
            Event::NewCa | Event::Restrict | Event::RenameAndRestrict => {
                let has_handshake_changed = before.handshakes() != after.handshakes();
                has_handshake_changed && (is_interrupted || self.record.stage == Stage::After)
            }
            Event::Stop => is_interrupted && persona.is_late,
            Event::ClientsLeave => is_interrupted,
            // The restart may eject the other backend, and no health check readmits it here.
            Event::BackendDies if before.has_feature(RESTART) => {
                self.record.stage != Stage::Before && persona.tenant == Tenant::First
            }
            Event::BackendDies | Event::QueueFull => {
                is_interrupted && persona.tenant == Tenant::First
            }
        }
    }

    /// Returns the settings by which weir may have judged the request. The new ones are binding if
    /// it was sent after the event, or if it still waited in weir at that time.
    fn settings(&self) -> Vec<&'a Settings> {
        let History {
            event_at,
            before,
            after,
            ..
        } = *self.history;
        let arrived_at = self.arrivals.iter().map(|arrival| arrival.at).min();
        let is_new = self.record.sent_at > Some(event_at + TAKEOVER)
            || arrived_at > Some(event_at + ON_ITS_WAY);
        match self.record.stage {
            Stage::Before => vec![before],
            Stage::During if !is_new => vec![before, after],
            Stage::During | Stage::After | Stage::Reconnected => vec![after],
        }
    }

    /// Names the event if that has interrupted this exchange.
    fn circumstance(&self) -> String {
        match self.record.stage {
            Stage::During => format!(" during {:?}", self.history.event),
            _ => String::new(),
        }
    }

    fn is_on_old_connection(&self) -> bool {
        self.record.connected_at <= self.history.event_at + TAKEOVER
    }

    fn access(&self, settings: &Settings) -> Access<'a> {
        let is_new = std::ptr::eq(settings, self.history.after) && self.history.event.restricts();
        Access {
            record: self.record,
            ca: settings.ca,
            predates_settings: is_new && self.is_on_old_connection(),
        }
    }

    /// Returns a feature that rejects the request.
    fn rejection(&self, settings: &Settings) -> Option<&'static Feature> {
        let role = self.record.role;
        let access = self.access(settings);
        settings.features.iter().copied().find(|feature| {
            feature.applies_to(role.persona.tenant, role.transport)
                && feature.rejects.is_some_and(|rejects| rejects(&access))
        })
    }

    /// Returns the features that apply to this exchange, before or after the event.
    fn features(&self) -> Vec<&'static Feature> {
        let role = self.record.role;
        let all = self.history.after.features.iter().copied();
        all.filter(|feature| feature.applies_to(role.persona.tenant, role.transport))
            .collect()
    }

    fn may_change(&self, name: &str) -> bool {
        let is_named = |feature: &&Feature| {
            feature.changes.contains(&name) || feature.vouches_for.contains(&name)
        };
        self.record.role.transport != Transport::Tcp
            && (OWN_HEADERS.contains(&name) || self.features().iter().any(is_named))
    }

    fn report(&mut self, property: Property, summary: &str, detail: String) {
        let violation = Violation::from_exchange(property, summary, self.record, &detail);
        self.violations.push(violation);
    }
}

fn field_values<'m>(message: &'m Message, name: &str) -> Vec<&'m str> {
    let fields = message.fields.iter().chain(&message.trailers);
    fields
        .filter(|(own, _)| own == name)
        .map(|(_, value)| &**value)
        .collect()
}

/// Reports whether a browser reads the beginning of this path as a host.
fn names_a_host(path: &str) -> bool {
    path.starts_with("//") || path.starts_with("/\\")
}
