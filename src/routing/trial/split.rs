//! Divides clients by a hash of their address, alike on every worker and node.
//!
//! The range of the hash is cut into cells of equal width, and the first cells are on trial. Unless
//! the change has an effect, a cell on trial is like any other: the judge relies on nothing else.

use std::net::IpAddr;

use weir_base::client::ClientPrefix;
use weir_hashing::hash_key;

/// The largest share of clients on trial, in percent. The others are needed for comparison.
pub const PERCENT_MAX: u8 = 50;

/// Number of cells on trial.
pub(crate) const CELLS_ON_TRIAL: usize = 64;

/// Maximum number of cells that are counted. With less than 10 % on trial, only a part of the other
/// clients is compared: nine times as many as are on trial.
pub(crate) const CELLS_MAX: usize = 10 * CELLS_ON_TRIAL;

/// The division of the clients in one trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientSplit {
    seed: u64,
    percent: u8,
}

/// Clients that are counted together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientCell(pub(crate) usize);

impl ClientSplit {
    /// Puts `percent` of the clients on trial, 1 to [`PERCENT_MAX`]. Each seed chooses others.
    #[must_use]
    pub fn new(seed: u64, percent: u8) -> ClientSplit {
        let percent = percent.clamp(1, PERCENT_MAX);
        ClientSplit { seed, percent }
    }

    /// Returns the cell of a client; `None` if it is neither on trial nor needed for comparison.
    #[must_use]
    pub fn client_cell(self, client: IpAddr) -> Option<ClientCell> {
        let hash = hash_key(self.seed, ClientPrefix::customer(client).as_bytes());
        let steps = 100 * CELLS_ON_TRIAL;
        let width = usize::from(self.percent);
        let cell = (hash % steps as u64) as usize / width;
        // A last cell that is narrower than the others is left out.
        (cell < CELLS_MAX.min(steps / width)).then_some(ClientCell(cell))
    }
}

impl ClientCell {
    #[must_use]
    pub fn is_on_trial(self) -> bool {
        self.0 < CELLS_ON_TRIAL
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn on_trial(split: ClientSplit) -> Vec<u32> {
        let client_cell = |number| split.client_cell(Ipv4Addr::from_bits(number).into());
        let clients = 0..20_000;
        clients
            .filter(|number| client_cell(*number).is_some_and(ClientCell::is_on_trial))
            .collect()
    }

    #[test]
    fn share_of_neighbouring_addresses_is_as_asked_for() {
        for percent in [1, 10, 33, 50] {
            let found = on_trial(ClientSplit::new(7, percent)).len() as f64;
            let expected = 200.0 * f64::from(percent);
            assert!((found - expected).abs() < 4.0 * expected.sqrt(), "{found}");
        }
    }

    #[test]
    fn next_trial_takes_other_clients() {
        let [one, other] = [1, 2].map(|seed| on_trial(ClientSplit::new(seed, 10)));
        let in_both = one.iter().filter(|it| other.binary_search(it).is_ok());
        assert!(in_both.count() < one.len() / 5);
    }

    #[test]
    fn client_keeps_its_cell_with_a_mapped_address_or_within_its_ipv6_48() {
        let client_cell = |text: &str| ClientSplit::new(3, 50).client_cell(text.parse().unwrap());
        assert_eq!(client_cell("192.0.2.7"), client_cell("::ffff:192.0.2.7"));
        assert_eq!(
            client_cell("2001:db8:0:1::1"),
            client_cell("2001:db8:0:ff00:a::d")
        );
        assert_ne!(
            client_cell("2001:db8:0:1::1"),
            client_cell("2001:db8:1:1::1")
        );
    }
}
