//! Orders certificates from an ACME authority (RFC 8555), and renews them.
//!
//! The state of an order is kept in the configuration, as a secret of its certificate. So the order
//! continues after a restart or on another node, and every node can answer the challenges. Only one
//! of the nodes registered in the store places orders: the first by name, and after two failures
//! the next node. A dead node soon loses its registration. If two nodes begin an order at once, the
//! store accepts only one of the orders.
//!
//! Certificates are ordered one after the other. After a failure the time of the next attempt is
//! recorded, so that a node that restarts again and again does not use up the rate limits of the
//! authority.
//!
//! Hosts of sites get certificates without a `[[certificate]]` (see `site_certificate.rs` in
//! `config`). When such an order begins, its state is written as an object with the name of the
//! host. When the certificate is due for renewal, but no site has the host any more, or the
//! operator has a valid certificate for it, the object is removed instead.

mod client;
mod order;
mod records;
mod state;

use std::sync::Arc;
use std::time::Duration;

use instant_acme::ChallengeType;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use weir_config::{AcmeConfig, CertificateConfig, Config, ListenerConfig};
use weir_tls::{Challenge, TlsFiles};

use self::order::{OrderAttempt, OrderError};
use self::records::Records;
pub(super) use self::records::recall;
use self::state::{OrderState, Wanted};
use crate::cluster::{ClusterHandle, random_bytes};
use crate::handle::Handle;
use weir_document::Family;
use weir_runtime::clock::unix_time;

/// Maximum time for one attempt to get a certificate.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(600);

/// Interval at which a node checks whether it is its turn to place orders, and pause of all orders
/// if the authority does not respond.
const PAUSE: Duration = Duration::from_secs(5);

/// Longest sleep, because the clock of the machine may be changed meanwhile.
const SLEEP_MAX: Duration = Duration::from_secs(3600);

/// Pause of all orders after the authority has limited their rate. Let's Encrypt accepts 300 new
/// orders in three hours.
const LIMITED_PAUSE: Duration = Duration::from_secs(60);

/// The certificates to order, and the settings for ordering them.
#[derive(Clone, Default)]
struct OrderSettings {
    settings: AcmeConfig,
    files: Arc<TlsFiles>,
    wanted: Vec<Wanted>,
    /// Certificates of hosts that need none any more, each with the time of its removal.
    obsolete: Vec<(Arc<str>, Duration)>,
    /// The kinds of challenges that listeners can answer, the most likely to succeed first.
    kinds: Vec<ChallengeType>,
}

/// The certificates to order; clones share them.
#[derive(Clone, Default)]
pub(super) struct CertificateOrders {
    orders: watch::Sender<OrderSettings>,
}

impl CertificateOrders {
    /// Orders certificates until the task is aborted. After an upgrade this continues the orders of
    /// the old process.
    pub(super) fn start(&self, handle: &Handle, cluster: Option<ClusterHandle>) -> JoinHandle<()> {
        let records = Records {
            handle: handle.clone(),
            cluster,
            orders: self.orders.subscribe(),
        };
        tokio::spawn(run(self.orders.subscribe(), records))
    }

    /// Sets the configuration, and the certificates that are in use.
    pub(super) fn follow(&self, config: &Config, files: &Arc<TlsFiles>) {
        let directory = &config.acme.directory;
        let now = unix_time();
        let sources = files.certificates.sources();
        // Without a self-signed certificate for the host, the certificates of the operator have not
        // been read yet.
        let mut hosts = config.automatic_hosts();
        hosts.retain(|host| files.self_signed.has(host));
        let mut wanted = Vec::new();
        let mut obsolete = Vec::new();
        for (position, certificate) in config.certificates.iter().enumerate() {
            // A certificate without a source has not been read yet. It may exist, so it is not
            // ordered.
            let source = sources
                .get(position)
                .filter(|source| *source.place == place_of(certificate));
            let name = certificate.name.as_deref().unwrap_or_default();
            let is_obsolete = certificate.automatic
                && !(hosts.contains(name) && files.certificates.covered_until(name) <= now);
            match source.map(|source| source.certificate.clone()) {
                Some(present) if is_obsolete => {
                    let until = present.map_or(Duration::ZERO, |issued| state::renewal_of(&issued));
                    obsolete.push((name.into(), until));
                }
                Some(present) if !certificate.names.is_empty() => {
                    wanted.push(Wanted::new(certificate, directory, present));
                }
                _ => {}
            }
            hosts.remove(name);
        }
        wanted.extend(
            hosts.into_iter().map(|host| {
                Wanted::for_host(host, directory, files.certificates.covered_until(host))
            }),
        );
        let before = self.orders.borrow();
        let is_idle = before.wanted.is_empty() && before.obsolete.is_empty();
        drop(before);
        if is_idle && wanted.is_empty() && obsolete.is_empty() {
            return;
        }
        self.orders.send_replace(OrderSettings {
            settings: config.acme.clone(),
            files: Arc::clone(files),
            wanted,
            obsolete,
            kinds: kinds_of(&config.listeners),
        });
    }
}

/// Returns the path of a certificate in the store.
pub(super) fn place_of(certificate: &CertificateConfig) -> String {
    let name = certificate.name.as_deref().unwrap_or_default();
    Family::Certificates.member(name).to_string()
}

/// Returns the challenges that all nodes must answer.
pub(super) fn challenges_of(config: &Config) -> Vec<Challenge> {
    let ordered = config
        .certificates
        .iter()
        .filter(|certificate| certificate.order.is_some());
    ordered
        .flat_map(|certificate| OrderState::of(certificate).challenges())
        .collect()
}

/// Returns why an ordered certificate is still missing.
pub(super) fn reason_for_lack(certificate: &CertificateConfig) -> String {
    let error = OrderState::of(certificate).error;
    error.unwrap_or_else(|| "is being ordered".to_owned())
}

/// Returns the kinds of challenges that listeners can answer. Those with a listener on the port
/// that authorities use come first. Other ports work if something forwards to them.
fn kinds_of(listeners: &[Arc<ListenerConfig>]) -> Vec<ChallengeType> {
    type Answers = fn(&ListenerConfig) -> bool;
    let http = (
        ChallengeType::Http01,
        80,
        ListenerConfig::answers_http_challenges as Answers,
    );
    let tls = (
        ChallengeType::TlsAlpn01,
        443,
        ListenerConfig::answers_tls_challenges as Answers,
    );
    let mut kinds = Vec::new();
    for is_usual in [true, false] {
        for (kind, port, answers) in [&http, &tls] {
            let mut able = listeners.iter().filter(|listener| answers(listener));
            let found = able.any(|listener| {
                !is_usual
                    || listener
                        .addresses
                        .iter()
                        .any(|address| address.port() == *port)
            });
            if found && !kinds.contains(kind) {
                kinds.push(kind.clone());
            }
        }
    }
    // A CDN passes no TLS challenge on, but may redirect one over HTTP to a listener with TLS.
    if kinds == [ChallengeType::TlsAlpn01] {
        kinds.push(ChallengeType::Http01);
    }
    kinds
}

async fn run(mut orders: watch::Receiver<OrderSettings>, records: Records) {
    if records.cluster.is_some() {
        // Gives this node time to learn of the other nodes.
        sleep(PAUSE).await;
    }
    let mut futile = 0;
    loop {
        let present = orders.borrow_and_update().clone();
        let now = unix_time();
        let obsolete = present.obsolete.iter().filter(|(_, until)| *until <= now);
        let obsolete: Vec<&str> = obsolete.map(|(name, _)| &**name).collect();
        if !obsolete.is_empty() && records.is_next_node(0) {
            records.remove(&obsolete).await;
            sleep(PAUSE).await;
            continue;
        }
        let next = present.wanted.iter().min_by_key(|wanted| wanted.due(now));
        let pause = match next {
            None => SLEEP_MAX,
            Some(next) => match next.due(now).checked_sub(now) {
                Some(pause) if !pause.is_zero() => pause.min(SLEEP_MAX),
                _ if !records.is_next_node(next.state.failures) => PAUSE,
                _ => {
                    let is_recorded = attempt(&present, next, &records).await;
                    // A received certificate that is not in use yet is still due. Without a pause
                    // it would be ordered again at once.
                    let now = unix_time();
                    if is_recorded
                        && records
                            .latest(next)
                            .is_none_or(|latest| latest.due(now) > now)
                    {
                        futile = 0;
                        continue;
                    }
                    futile += 1;
                    // A configuration change does not end this pause, because the authority limits
                    // the attempts.
                    sleep(state::pause(is_recorded, futile, random_bytes::<1>()[0])).await;
                    continue;
                }
            },
        };
        tokio::select! {
            changed = orders.changed() => if changed.is_err() {
                return;
            },
            () = sleep(pause) => {}
        }
    }
}

/// Tries to get a certificate. Returns whether the result was recorded.
async fn attempt(orders: &OrderSettings, wanted: &Wanted, records: &Records) -> bool {
    let attempt = OrderAttempt::new(orders, records);
    let name = &wanted.name;
    let obtained = timeout(ATTEMPT_WITHIN, attempt.obtain(wanted))
        .await
        .unwrap_or_else(|_| {
            let late = "the authority did not finish in time";
            Err(OrderError::Failed(late.to_owned()))
        });
    let recorded = match obtained {
        Ok(issued) => {
            let recorded = records.write(wanted, &issued).await;
            if recorded.is_ok() {
                tracing::info!(
                    "certificate {name} received from {}",
                    orders.settings.directory
                );
            }
            recorded
        }
        Err(OrderError::Elsewhere) => return false,
        Err(error) => {
            let wait = attempt.retry_after();
            let latest = records.latest(wanted);
            let state = latest.as_ref().unwrap_or(wanted).after_failure(
                &error,
                wait,
                unix_time(),
                random_bytes(),
            );
            let pause = Duration::from_secs(state.again).saturating_sub(unix_time());
            tracing::warn!(
                "certificate {name} not received: {error}; next attempt in {} s, or after weir ctl \
                 certificate renew {name}",
                pause.as_secs()
            );
            let recorded = records.write(wanted, &state.to_keys()).await;
            // Orders for other names would fail, too.
            match (wait, error) {
                (Some(wait), _) => sleep(wait.min(LIMITED_PAUSE)).await,
                (None, OrderError::Failed(_)) => sleep(PAUSE).await,
                (None, _) => {}
            }
            recorded
        }
    };
    if let Err(error) = &recorded {
        tracing::warn!("the state of the order for certificate {name} was not stored: {error}");
    }
    recorded.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use weir_config::load;
    use weir_tls::{CertificateSet, CertificateSource};

    use crate::certificates::CertificateReader;

    #[test]
    fn nothing_is_ordered_before_the_present_certificates_were_read() {
        let file = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
            address = \"127.0.0.1:80\"\n\
                    [[group]]\nname = \"app\"\nbackends = [\"127.0.0.1:1\"]\n\
                    [[certificate]]\nnames = \"a.test\"\n";
        let config = load(file, "weir.toml").unwrap();
        let place = place_of(&config.certificates[0]).into();
        let read = TlsFiles {
            certificates: CertificateSet::new(vec![CertificateSource::missing(place, "none")]),
            ..TlsFiles::default()
        };
        let orders = CertificateOrders::default();
        for (files, count) in [(TlsFiles::default(), 0), (read, 1)] {
            orders.follow(&config, &Arc::new(files));
            assert_eq!(orders.orders.borrow().wanted.len(), count);
        }
    }

    #[test]
    fn host_of_a_site_is_ordered_when_the_operator_has_no_valid_certificate_for_it() {
        let (certificate, key) = weir_tls::self_signed(&["*.a.net"]).unwrap();
        let file = format!(
            "[[site]]\nhosts = [\"www.a.net\", \"b.net\"]\nbackends = [\"127.0.0.1:1\"]\n\
             [[certificate]]\nname = \"own\"\ncertificate = {certificate:?}\n\
             private_key = {key:?}\n\
             [[certificate]]\nnames = \"b.net\"\nautomatic = true\n\
             [[certificate]]\nnames = \"gone.net\"\nautomatic = true\n"
        );
        let config = load(&file, "weir.toml").unwrap();
        let orders = CertificateOrders::default();
        orders.follow(&config, &Arc::default());
        assert!(orders.orders.borrow().wanted.is_empty(), "nothing was read");
        let files = CertificateReader::default().read_now(&config);
        orders.follow(&config, &Arc::new(files));
        let orders = orders.orders.borrow();
        let now = unix_time();
        let due = orders
            .wanted
            .iter()
            .map(|wanted| (&*wanted.name, wanted.due(now) <= now));
        assert_eq!(
            due.collect::<Vec<_>>(),
            [("b.net", true), ("www.a.net", false)]
        );
        assert_eq!(orders.obsolete, [("gone.net".into(), Duration::ZERO)]);
    }
}
