//! Where a relay comes from, and what it keeps of that.

use std::net::SocketAddr;

use weir_balance::backends::attempt::LoginProgress;
use weir_balance::route::site::RoutePosition;

use super::route::QueuedRelay;
use super::startup::{OwnReply, StartupState};
use super::tunnel::UpgradedRequest;
use crate::transport::read_buffer::ReadBuffer;

/// The origin of a relay: a TCP connection, or a request that was upgraded.
pub(crate) enum Origin {
    /// A TCP connection that waits until a backend has capacity.
    Queued(Box<QueuedRelay>),
    /// An MQTT or PostgreSQL connection to which weir itself responds.
    Replying(OwnReply),
    /// A TCP connection, with the name in its TLS handshake if that is of use.
    Tcp(Option<Box<ConnectionName>>),
    /// A TCP connection whose first bytes, which decide its route, are incomplete.
    Unrouted(ReadBuffer),
    /// The upgraded request of a tunnel.
    Tunnel(Box<UpgradedRequest>),
}

/// The names by which a relayed connection was routed.
#[derive(Default)]
pub(crate) struct ConnectionName {
    /// The name in its TLS handshake, for the log and as a shard key; empty if there is none.
    pub(crate) text: Box<[u8]>,
    /// The site that has the name.
    pub(crate) site: Option<RoutePosition>,
    pub(super) startup: Option<Box<StartupState>>,
}

impl Origin {
    /// Returns the site of the connection, if its listener has sites.
    pub(crate) fn site(&self) -> Option<RoutePosition> {
        match self {
            Origin::Tcp(name) => name.as_ref()?.site,
            Origin::Queued(_) | Origin::Unrouted(_) | Origin::Replying(_) | Origin::Tunnel(_) => {
                None
            }
        }
    }

    pub(super) fn name(&self) -> Option<&ConnectionName> {
        match self {
            Origin::Queued(waiting) => waiting.name.as_deref(),
            Origin::Tcp(name) => name.as_deref(),
            Origin::Replying(_) | Origin::Tunnel(_) | Origin::Unrouted(_) => None,
        }
    }

    #[inline]
    pub(super) fn startup_mut(&mut self) -> Option<&mut StartupState> {
        let name = match self {
            Origin::Queued(waiting) => &mut waiting.name,
            Origin::Tcp(name) => name,
            Origin::Replying(_) | Origin::Tunnel(_) | Origin::Unrouted(_) => return None,
        };
        name.as_mut()?.startup.as_deref_mut()
    }

    /// Returns the login of the client, until its backend has completed that.
    #[inline]
    pub(super) fn login_mut(&mut self) -> Option<&mut LoginProgress> {
        self.startup_mut()?.login.as_mut()
    }

    /// Returns the place of the bytes that wait until the backend has agreed to TLS, if it has yet
    /// to do so.
    #[inline]
    pub(super) fn waiting_hello(&mut self) -> Option<&mut Option<Vec<u8>>> {
        let Origin::Tcp(Some(name)) = self else {
            return None;
        };
        let hello = &mut name.startup.as_mut()?.hello;
        hello.is_some().then_some(hello)
    }

    /// Returns the client of a tunnel, if a trusted proxy has named it.
    pub(crate) fn named_client(&self) -> Option<SocketAddr> {
        match self {
            Origin::Tunnel(upgraded) => upgraded.exchange.info().named_client,
            Origin::Queued(_) | Origin::Tcp(_) | Origin::Unrouted(_) | Origin::Replying(_) => None,
        }
    }

    /// Sets the name of a TCP connection, and returns the previous one.
    pub(super) fn replace_name(
        &mut self,
        name: Option<Box<ConnectionName>>,
    ) -> Option<Box<ConnectionName>> {
        match self {
            Origin::Tcp(kept) => std::mem::replace(kept, name),
            Origin::Queued(waiting) => std::mem::replace(&mut waiting.name, name),
            Origin::Unrouted(_) | Origin::Replying(_) | Origin::Tunnel(_) => None,
        }
    }
}
