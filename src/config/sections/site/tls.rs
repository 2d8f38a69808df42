//! TLS of a site, chosen by the name in the handshake, and sites whose connections are relayed:
//! those of tcp listeners, and those with `tls = "passthrough"`.
//!
//! weir sees nothing of a relayed connection but the name in its handshake and the address of the
//! client. So such a site has none of the keys for HTTP, and no listener serves both kinds of site
//! for the same name.

use std::sync::Arc;

use super::SiteConfig;
use crate::Config;
use crate::reader::declare::{Field, Names, Shown, Table, wrong_type};
use crate::reader::form::ValueForm;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::switch::Switch;
use crate::reader::value::{Data, Value};
use crate::sections::tls::{ClientAuth, TlsVersion};

/// TLS with the clients of a site, where it differs from that of the listener.
#[derive(Clone, Debug, PartialEq)]
pub enum SiteTls {
    /// Connections are relayed undecrypted.
    Passthrough,
    Own(SiteTlsSettings),
}

section! {
    /// TLS with the clients of this site, where it differs from that of the listener. It is chosen
    /// by the name in the TLS handshake; a client that sends no name, or one that no site has, gets
    /// the settings of the listener. A request for a site with other settings gets 421, and
    /// browsers then open another connection.
    ///
    /// Instead of a section, tls = "passthrough" relays the connections of the site undecrypted to
    /// its group or shard rule, beside other sites on the same port. It needs no certificate, and
    /// the keys for HTTP are not available. Its hosts are protected like those of client_auth.
    pub struct SiteTlsSettings {
        /// The lowest version that is accepted. Default: that of the listener.
        min_version: Option<TlsVersion>, like "1.3";
        /// As for a listener, but only for clients of this site. Listeners without TLS then do not
        /// serve the site. On a listener that does not serve it, its hosts get 404 from a wildcard
        /// or a site without hosts, which may only redirect them. With false, client_auth of
        /// [site_defaults] does not apply.
        client_auth: Option<Switch<ClientAuth>>;
    }
}

const PASSTHROUGH: &str = "passthrough";

impl Field for SiteTls {
    type Rule = ();

    const TABLE: Option<&'static Table> = SiteTlsSettings::TABLE;

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        match (&value.data, value.text()) {
            (Data::Table(_), _) => SiteTlsSettings::read(value, None, reader).map(SiteTls::Own),
            (_, Some(PASSTHROUGH)) => Some(SiteTls::Passthrough),
            _ => wrong_type(
                value,
                "\"passthrough\" or a table",
                "\"passthrough\"",
                reader,
            ),
        }
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        match self {
            SiteTls::Passthrough => Some(Shown::text(PASSTHROUGH)),
            SiteTls::Own(settings) => settings.show(names),
        }
    }

    fn placeholder() -> Self {
        SiteTls::Passthrough
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        let words = vec![
            ValueForm::Words(&[(PASSTHROUGH, &[])]),
            ValueForm::Aliases(&[]),
        ];
        [SiteTlsSettings::forms(None), words].concat()
    }
}

impl SiteTls {
    /// Takes over the settings of `[site_defaults]` that a site has not written.
    pub(crate) fn complete(&mut self, defaults: &SiteTls) {
        let (SiteTls::Own(own), SiteTls::Own(defaults)) = (self, defaults) else {
            return;
        };
        own.min_version = own.min_version.or(defaults.min_version);
        match (&mut own.client_auth, &defaults.client_auth) {
            (auth @ None, inherited) => auth.clone_from(inherited),
            // Revocation lists belong to their CAs.
            (Some(Switch::On(auth)), Some(Switch::On(inherited)))
                if auth.crl_file.is_none()
                    && auth.ca_file == inherited.ca_file
                    && auth.ca == inherited.ca =>
            {
                Arc::make_mut(auth).crl_file.clone_from(&inherited.crl_file);
            }
            _ => {}
        }
    }
}

impl SiteConfig {
    /// Reports whether listeners that terminate TLS relay the connections of the site undecrypted.
    #[must_use]
    pub fn is_passed_through(&self) -> bool {
        self.tls == Some(SiteTls::Passthrough)
    }

    /// Returns the settings for the certificates of clients, if the site has its own.
    #[must_use]
    pub fn client_auth(&self) -> Option<&ClientAuth> {
        match &self.tls {
            Some(SiteTls::Own(SiteTlsSettings {
                client_auth: Some(Switch::On(auth)),
                ..
            })) => Some(auth),
            _ => None,
        }
    }

    /// Reports whether only listeners with TLS can serve the site.
    #[must_use]
    pub fn needs_tls(&self) -> bool {
        self.is_passed_through() || self.client_auth().is_some()
    }
}

impl Config {
    /// Returns all settings for the certificates of clients, each with its place.
    pub fn client_auths(&self) -> impl Iterator<Item = (String, &ClientAuth)> {
        let of_listeners = self.listeners.iter().filter_map(|listener| {
            let auth = listener.tls.as_ref()?.client_auth.as_ref()?;
            Some((format!("listener {}", listener.name), auth))
        });
        let of_sites = self
            .sites
            .iter()
            .filter_map(|site| Some((format!("site {}", site.name), site.client_auth()?)));
        of_listeners.chain(of_sites)
    }
}
