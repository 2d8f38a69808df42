//! A group whose backends hang, first one after the other and then all, with clients that give up.
//! They use the node whose memory is judged.

use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::backends;
use crate::connection::{Request, Transport};
use crate::growth::KEPT;
use crate::load::Visitor;
use crate::stage::Stage;

/// The backends that hang in each phase.
const PHASES: [&[usize]; 5] = [&[], &[0], &[1], &[2], &[0, 1, 2]];
const PHASE: Duration = Duration::from_secs(30);

/// The guarantee is for 30 requests a second, from ten seconds after the failure.
const CLIENTS: u32 = 30;
const INTERVAL: Duration = Duration::from_secs(1);
const AVOIDED_WITHIN: Duration = Duration::from_secs(10);

const GIVES_UP_AFTER: Duration = Duration::from_secs(2);

const TRANSPORTS: [Transport; 4] = [
    Transport::Http,
    Transport::Https,
    Transport::Http2,
    Transport::Http3,
];

pub struct Hangs {
    begun: Instant,
    verdict: Mutex<HangVerdict>,
}

/// Numbers of requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct HangVerdict {
    /// Those to which the guarantee applies: one backend has hung for ten seconds, and the process
    /// was not disturbed in that time.
    guaranteed: u64,
    guaranteed_but_lost: u64,
    given_up: u64,
    /// Those that got the response to another request.
    wrong: u64,
}

impl Hangs {
    pub fn new() -> Hangs {
        Hangs {
            begun: Instant::now(),
            verdict: Mutex::default(),
        }
    }

    /// Starts the backends, and returns the configuration that routes to them.
    pub fn start_backends(&self, at: IpAddr) -> String {
        let begun = self.begun;
        let addresses = [0, 1, 2].map(|backend| {
            let work = move |_: &str| {
                while hung(begun).contains(&backend) {
                    sleep(Duration::from_millis(500));
                }
            };
            backends::start(at, String::new(), work).to_string()
        });
        format!(
            "[[site.route]]\nheader = [{{ name = 'x-tenant', value = 'impatient' }}]\n\
             group = 'hanging'\n[[group]]\nname = 'hanging'\nbackends = {addresses:?}\n"
        )
    }

    /// Sends requests until `stop` is set.
    pub fn run(&self, stage: &Stage, stop: &AtomicBool) {
        std::thread::scope(|scope| {
            for client in 0..CLIENTS {
                scope.spawn(move || self.visit(stage, client, stop));
                sleep(INTERVAL / CLIENTS);
            }
        });
    }

    fn visit(&self, stage: &Stage, client: u32, stop: &AtomicBool) {
        let node = &stage.nodes[KEPT];
        let transport = TRANSPORTS[client as usize % TRANSPORTS.len()];
        let mut visitor = Visitor::new(node, transport, &stage.tls, client.into());
        let situation = || Some((node.undisturbed()?, node.alone()?, hung(self.begun)));
        let mut previous = None;
        let mut since = Instant::now();
        while !stop.load(Ordering::Relaxed) {
            let sent = Instant::now();
            let request = Request {
                tenant: "impatient".to_owned(),
                nonce: format!("/{client}-{}", (sent - self.begun).as_millis()),
                body: Vec::new(),
            };
            let response = visitor.exchange(&request, GIVES_UP_AFTER);
            let current = situation();
            if std::mem::replace(&mut previous, current) != current {
                since = Instant::now();
            }
            let mut verdict = self.verdict.lock().unwrap();
            if matches!(current, Some((_, _, [_]))) && sent >= since + AVOIDED_WITHIN {
                verdict.guaranteed += 1;
                verdict.guaranteed_but_lost += u64::from(response.is_err());
            }
            match response {
                Ok(response) => {
                    verdict.wrong += u64::from(response.body != request.nonce.as_bytes())
                }
                Err(_) => verdict.given_up += u64::from(sent.elapsed() >= GIVES_UP_AFTER),
            }
            drop(verdict);
            sleep(INTERVAL.saturating_sub(sent.elapsed()));
        }
    }

    pub fn verdict(&self) -> HangVerdict {
        *self.verdict.lock().unwrap()
    }
}

impl HangVerdict {
    pub fn check(&self) {
        assert_eq!(self.wrong, 0);
        assert!(100 * self.guaranteed_but_lost <= self.guaranteed);
        assert!(self.guaranteed > 0 && self.given_up > 0, "run it longer");
    }
}

/// Returns the backends that hang now.
fn hung(begun: Instant) -> &'static [usize] {
    PHASES[(begun.elapsed().as_secs() / PHASE.as_secs()) as usize % PHASES.len()]
}
