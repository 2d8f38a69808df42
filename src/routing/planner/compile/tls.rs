//! Compiles TLS with backends, and that of sites with their clients.

use std::collections::HashMap;
use std::sync::LazyLock;

use imbl::OrdSet;
use weir_balance::route::handshake::{SiteHandshake, TlsBySite};
use weir_balance::route::site::Site;
use weir_balance::rules::redirect::without_port;
use weir_balance::table::BackendTls;
use weir_base::address::Address;
use weir_config::{
    BackendAddress, BackendConfig, CheckKind, CheckTls, GroupConfig, GroupProtocol, GroupTls,
    HostAddress, ListenerConfig, ListenerTls, ObjectList, SiteTls,
};
use weir_tls::{ClientTls, ServerTls, SharedTls, VerifiedName};

/// Returns the TLS of the sites of a listener; `None` if all of them have that of the listener.
/// Sites with equal settings share them. `with_tls` are the positions of the sites with settings.
pub(super) fn by_site(
    listener: &ListenerConfig,
    sites: &ObjectList<Site>,
    with_tls: &OrdSet<usize>,
    shared: &SharedTls,
) -> Option<TlsBySite> {
    let for_listener = listener.tls.as_ref()?;
    let mut settings = Vec::new();
    let mut known: HashMap<String, SiteHandshake> = HashMap::new();
    let mut handshakes = None;
    for position in with_tls.iter().copied() {
        let site = &sites[position].config;
        let handshake = match &site.tls {
            None => continue,
            Some(SiteTls::Passthrough) => SiteHandshake::Passthrough,
            Some(SiteTls::Own(own)) => {
                let client_auth = site.client_auth().or(for_listener.client_auth.as_ref());
                let options = ListenerTls {
                    min_version: own.min_version.unwrap_or(for_listener.min_version),
                    client_auth: client_auth.cloned(),
                    ..for_listener.clone()
                };
                if options == *for_listener {
                    continue;
                }
                let text = format!("{:?} {:?}", options.min_version, options.client_auth);
                *known.entry(text).or_insert_with(|| {
                    settings.push(ServerTls::new(&options, shared));
                    SiteHandshake::Own(settings.len() - 1)
                })
            }
        };
        let all = handshakes.get_or_insert_with(|| vec![SiteHandshake::OfListener; sites.len()]);
        all[position] = handshake;
    }
    Some(TlsBySite {
        sites: handshakes?.into(),
        settings: settings.into(),
    })
}

/// The settings of checks with `tls = true` in a group that passes the TLS of its clients through.
/// These verify the certificates themselves.
static UNVERIFIED: LazyLock<GroupTls> = LazyLock::new(|| GroupTls {
    insecure_skip_verify: true,
    ..GroupTls::default()
});

/// TLS with the backends of a group.
pub(super) struct TlsOfGroup<'g> {
    client: ClientTls,
    http1_client: Option<ClientTls>,
    server_name: Option<&'g str>,
}

impl<'g> TlsOfGroup<'g> {
    /// Returns TLS for the requests of a group.
    pub(super) fn for_traffic(group: &'g GroupConfig, shared: &SharedTls) -> Option<Self> {
        let tls = group.tls.as_deref()?;
        Some(TlsOfGroup::new(tls, group.protocol, shared))
    }

    /// Returns TLS for the checks of a group, if it differs from that for requests.
    pub(super) fn for_checks(group: &'g GroupConfig, shared: &SharedTls) -> Option<Self> {
        let tls = match &group.check.tls {
            Some(CheckTls::Own(tls)) => &**tls,
            Some(CheckTls::On) if group.tls.is_none() => &*UNVERIFIED,
            Some(CheckTls::On) | None if group.tls_follows_host() => group.tls.as_deref()?,
            Some(CheckTls::On | CheckTls::Off) | None => return None,
        };
        let protocol = if matches!(group.check.kind, CheckKind::Grpc) {
            GroupProtocol::Http2
        } else if group.check.port.is_some() {
            GroupProtocol::Http1
        } else {
            group.protocol
        };
        let mut for_checks = TlsOfGroup::new(tls, protocol, shared);
        if let Some(host) = group.check_host()
            && tls.follows_host()
        {
            for_checks.server_name = str::from_utf8(without_port(host.as_bytes())).ok();
        }
        Some(for_checks)
    }

    fn new(tls: &'g GroupTls, protocol: GroupProtocol, shared: &SharedTls) -> Self {
        let files = &shared.files;
        let identity = tls
            .cert_file
            .as_ref()
            .and_then(|file| files.identities.get(file));
        let ca_bundles = files.ca_bundles.get(&tls.ca_file);
        let mut client = ClientTls::new(tls, ca_bundles, identity.map(AsRef::as_ref));
        if shared.keeps_secrets {
            client.keep_secrets();
        }
        let (client, http1_client) = match protocol {
            GroupProtocol::Http1 => (client, None),
            GroupProtocol::Http2 => (
                client.with_protocol(b"h2"),
                Some(client.with_protocol(b"http/1.1")),
            ),
        };
        TlsOfGroup {
            client,
            http1_client,
            server_name: tls.fixed_name(),
        }
    }

    /// Returns the settings for one backend. Its certificate must contain the configured name, or
    /// else the backend's host name or address. For an SRV record that is the domain of the
    /// service, because the targets are as little trusted as the DNS response that names them (RFC
    /// 6125 section 6.2.1).
    pub(super) fn with(&self, backend: &BackendConfig, address: &Address) -> Box<BackendTls> {
        let host = match &backend.address {
            BackendAddress::Host(HostAddress::Name { host, .. }) => Some(&**host),
            BackendAddress::Host(HostAddress::Socket(_)) => None,
            BackendAddress::Service(name) => {
                let domain = name.split_once("._tcp.").map(|(_, domain)| domain);
                Some(domain.unwrap_or(name))
            }
        };
        let name = self
            .server_name
            .or(host)
            .and_then(|name| VerifiedName::try_from(name.to_owned()).ok());
        Box::new(BackendTls {
            client: self.client.clone(),
            http1_client: self.http1_client.clone(),
            name: name.unwrap_or_else(|| address.ip().into()),
        })
    }
}
