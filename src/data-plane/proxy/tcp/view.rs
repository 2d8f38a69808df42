//! A TCP connection, as seen by shard rules.

use std::net::IpAddr;

use weir_balance::route::shard::key::{Extracted, RequestView};

pub(super) struct ConnectionView<'v> {
    pub(super) client: Option<IpAddr>,
    pub(super) chance: u64,
    pub(super) hello: Extracted<'v>,
}

impl RequestView for ConnectionView<'_> {
    fn client(&self) -> Option<IpAddr> {
        self.client
    }

    fn fields_named<'r>(&'r self, _name: &str) -> impl Iterator<Item = &'r [u8]> {
        std::iter::empty()
    }

    fn host(&self) -> &[u8] {
        b""
    }

    fn method(&self) -> &[u8] {
        b""
    }

    fn path(&self) -> &[u8] {
        b""
    }

    fn target(&self) -> &[u8] {
        b""
    }

    fn hello(&self) -> Extracted<'_> {
        self.hello
    }

    fn chance(&self) -> u64 {
        self.chance
    }
}
