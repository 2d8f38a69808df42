//! What a long run adds to the faults: hung backends, clients that give up, and tenants that move
//! with their data. They have routes of their own, so the other clients must still lose nothing.

use std::net::IpAddr;
use std::sync::atomic::AtomicBool;

use crate::author::Record;
use crate::hangs::Hangs;
use crate::moves::Moves;
use crate::stage::Stage;

pub struct Incidents {
    hangs: Hangs,
    moves: Moves,
}

impl Incidents {
    pub fn new() -> Incidents {
        Incidents {
            hangs: Hangs::new(),
            moves: Moves::default(),
        }
    }

    /// Starts the backends, and returns the configuration that routes to them.
    pub fn start_backends(&self, at: IpAddr) -> String {
        self.hangs.start_backends(at) + &self.moves.start_backends(at)
    }

    /// Runs the clients and the moves until `stop` is set.
    pub fn run(&self, stage: &Stage, record: &Record, stop: &AtomicBool) {
        std::thread::scope(|scope| {
            scope.spawn(|| self.hangs.run(stage, stop));
            self.moves.run(stage, record, stop);
        });
    }

    /// Reports what the clients have received, and panics if it breaks a guarantee.
    pub fn judge(&self, stage: &Stage) {
        let hangs = self.hangs.verdict();
        let moves = self.moves.verdict(stage);
        eprintln!("{hangs:?}\n{moves:?}");
        hangs.check();
        moves.check();
    }
}
