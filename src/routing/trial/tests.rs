//! Simulated trials: clients that differ in activity, error rate and distance, and the judge.

use std::net::Ipv4Addr;
use std::time::Duration;

use strum::VariantArray;
use weir_telemetry::outcome::OutcomeKind;

use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// The traffic of a site, and what the change does to it.
#[derive(Clone, Copy)]
struct Scenario {
    clients: u32,
    per_second: u64,
    duration: Duration,
    /// The share of all requests that one client makes. A fifth of them fail, and all are slow.
    heavy_client: f64,
    /// The share of the requests on trial that end in this way because of the change.
    harm: (f64, OutcomeKind),
    /// The factor by which the change slows down responses.
    slowdown: f64,
}

const UNCHANGED: Scenario = Scenario {
    clients: 200,
    per_second: 100,
    duration: MINUTE,
    heavy_client: 0.0,
    harm: (0.0, OutcomeKind::Failed),
    slowdown: 1.0,
};

/// Random numbers from 0 to 1 (xorshift64*).
struct Dice(u64);

impl Dice {
    fn roll(&mut self) -> f64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 11) as f64 / (1_u64 << 53) as f64
    }
}

struct SimulatedClient {
    cell: ClientCell,
    errors: f64,
    rejections: f64,
    micros: f64,
}

impl Scenario {
    /// Returns the last finding of a trial, and its time.
    fn run(self, seed: u64) -> (TrialFinding, Duration) {
        let mut dice = Dice(weir_hashing::hash_key(seed, b"dice"));
        let clients = self.clients(ClientSplit::new(seed, 10), &mut dice);
        let (tally, mut sent) = (TrialTally::default(), 0);
        for (at, look) in TrialLook::schedule(self.duration) {
            while sent < at.as_secs() * self.per_second {
                // Some clients make many times as many requests as others.
                let number = if dice.roll() < self.heavy_client {
                    0
                } else {
                    (dice.roll().powi(2) * f64::from(self.clients)) as usize
                };
                let client = &clients[number];
                tally.count(client.cell, self.request(client, &mut dice), String::new);
                sent += 1;
            }
            let finding = tally.sample().judge(look.significance(1));
            if look == TrialLook::Last || matches!(finding, TrialFinding::Worse(_)) {
                return (finding, at);
            }
        }
        unreachable!("every trial has a last look")
    }

    fn clients(self, split: ClientSplit, dice: &mut Dice) -> Vec<SimulatedClient> {
        let clients = (0..self.clients).map(|number| SimulatedClient {
            cell: split
                .client_cell(Ipv4Addr::from_bits(number).into())
                .unwrap(),
            errors: 0.006 * dice.roll().powi(2),
            // One client in fifty is a scanner that finds nothing.
            rejections: if dice.roll() < 0.02 { 1.0 } else { 0.01 },
            micros: 20_000.0 * 4_f64.powf(dice.roll()),
        });
        let mut clients: Vec<_> = clients.collect();
        if self.heavy_client > 0.0 {
            (clients[0].errors, clients[0].micros) = (0.2, 500_000.0);
        }
        clients
    }

    fn request(self, client: &SimulatedClient, dice: &mut Dice) -> JudgedRequest {
        let (is_on_trial, chance) = (client.cell.is_on_trial(), dice.roll());
        let result = if is_on_trial && dice.roll() < self.harm.0 {
            self.harm.1
        } else if chance < client.errors {
            OutcomeKind::Failed
        } else if chance > 1.0 - client.rejections {
            OutcomeKind::Rejected
        } else {
            OutcomeKind::Served
        };
        let slowdown = if is_on_trial { self.slowdown } else { 1.0 };
        // A long tail: one request in a hundred takes ten times as long.
        let micros = (client.micros * slowdown / (1.0 - dice.roll()).sqrt()) as u64;
        JudgedRequest { result, micros }
    }

    /// Returns how many of these trials end with a finding for which `counts` returns true.
    fn count(self, trials: u64, counts: impl Fn(TrialFinding) -> bool) -> usize {
        (0..trials).filter(|seed| counts(self.run(*seed).0)).count()
    }
}

#[test]
#[ignore = "takes a while"]
fn unchanged_configuration_is_reverted_in_at_most_10_of_1000_trials() {
    let scenario = Scenario {
        clients: 400,
        ..UNCHANGED
    };
    let reverted = scenario.count(1000, |it| it != TrialFinding::Harmless);
    assert!(reverted <= 10, "{reverted}");
}

#[test]
#[ignore = "takes a while"]
fn client_with_30_percent_of_requests_and_most_errors_causes_no_more_reverts() {
    let scenario = Scenario {
        clients: 400,
        duration: 2 * MINUTE,
        per_second: 70,
        heavy_client: 0.3,
        ..UNCHANGED
    };
    let reverted = scenario.count(1000, |it| it != TrialFinding::Harmless);
    assert!(reverted <= 10, "{reverted}");
}

#[test]
fn change_that_fails_5_percent_is_reverted_within_a_minute() {
    for clients in [200, 5000] {
        let scenario = Scenario {
            clients,
            harm: (0.05, OutcomeKind::Failed),
            duration: 5 * MINUTE,
            ..UNCHANGED
        };
        let in_time = (0..100)
            .map(|seed| scenario.run(seed))
            .filter(|(finding, at)| {
                *finding == TrialFinding::Worse(TrialMeasure::Errors) && *at <= MINUTE
            });
        let in_time = in_time.count();
        assert!(in_time >= 90, "{in_time} with {clients} clients");
    }
}

#[test]
fn change_that_rejects_a_fifth_or_leaves_it_unanswered_is_reverted() {
    for (outcome, measure) in [
        (OutcomeKind::Rejected, TrialMeasure::Rejections),
        (OutcomeKind::Cancelled, TrialMeasure::Unanswered),
    ] {
        let scenario = Scenario {
            harm: (0.2, outcome),
            ..UNCHANGED
        };
        let reverted = scenario.count(100, |finding| finding == TrialFinding::Worse(measure));
        assert!(reverted >= 98, "{measure}: {reverted}");
    }
}

#[test]
fn group_three_times_as_slow_is_reverted_within_a_minute() {
    let scenario = Scenario {
        slowdown: 3.0,
        ..UNCHANGED
    };
    let reverted = scenario.count(100, |it| it == TrialFinding::Worse(TrialMeasure::Latency));
    assert_eq!(reverted, 100);
}

#[test]
fn faster_or_slightly_slower_change_is_accepted_with_any_amount_of_traffic() {
    for slowdown in [0.3, 1.1] {
        let scenario = Scenario {
            clients: 20_000,
            per_second: 2000,
            slowdown,
            ..UNCHANGED
        };
        assert_eq!(scenario.run(1).0, TrialFinding::Harmless);
    }
}

#[test]
fn few_clients_or_few_requests_are_too_little_traffic() {
    for (clients, per_second) in [(20, 100), (1000, 10), (200, 0)] {
        let scenario = Scenario {
            clients,
            per_second,
            ..UNCHANGED
        };
        let unsure = scenario.count(20, |it| it == TrialFinding::TooLittleTraffic);
        assert_eq!(unsure, 20, "{clients} clients");
    }
}

#[test]
fn all_looks_of_a_trial_together_stay_within_one_percent() {
    let looks = TrialLook::schedule(24 * 60 * MINUTE);
    let sum: f64 = looks.map(|(_, look)| look.significance(7) * 28.0).sum();
    assert!(sum > 0.0099 && sum <= 0.01, "{sum}");
}

#[test]
fn examples_are_requests_on_trial() {
    let tally = TrialTally::default();
    for (cell, result, micros, text) in [
        (0, OutcomeKind::Failed, 5, "failed"),
        (1, OutcomeKind::Served, 9, "slow"),
        (2, OutcomeKind::Served, 7, "usual"),
        (100, OutcomeKind::Failed, 99, "not on trial"),
    ] {
        let request = JudgedRequest { result, micros };
        tally.count(ClientCell(cell), request, || text.to_owned());
    }
    let examples: Vec<_> = TrialMeasure::VARIANTS
        .iter()
        .map(|&measure| tally.example(measure))
        .collect();
    assert_eq!(
        examples,
        [Some("failed".into()), None, None, Some("slow".into())]
    );
}
