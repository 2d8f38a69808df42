//! The story: four incidents and an upgrade, each with the commands that cause and show it.
//!
//! Lines after a command are from its output. The figures in a result are measured by the clients.
//! Steps wait for a state or for a number of requests, so a slow machine only makes them longer.

use std::collections::BTreeSet;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use weir_cli::output;

use super::backends::{BUGGY_GROUP, SICK_BACKEND, find_group};
use super::chat::{CHAT_FILE, ChatClients};
use super::shell::{CommandOutput, DemoShell};
use super::stage::StagedIncident;
use super::traffic::{API, DemoTraffic, FLOODING_TENANT, HOT_TENANT, SEARCH, SHOP, SeenRequest};

/// Maximum time that a step waits for one condition.
const PATIENCE: Duration = Duration::from_secs(90);

/// Interval at which a command is repeated until it shows what a step waits for.
const REPEAT_EVERY: Duration = Duration::from_secs(1);

/// Interval at which a wait checks whether the demo is ending.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Number of clients of the chat.
const WEBSOCKETS: usize = 50;

/// Output is wrapped at this column.
const COLUMNS: usize = 100;

pub(super) struct Story<'s> {
    shell: &'s DemoShell,
    traffic: &'s DemoTraffic,
    /// The address of the chat's node.
    chat: SocketAddr,
}

/// Why a step has no result, or not the expected one.
enum Setback {
    DemoEnds,
    Unexpected(String),
}

impl From<io::Error> for Setback {
    fn from(error: io::Error) -> Setback {
        Setback::Unexpected(format!("the step failed: {error}"))
    }
}

/// The sentence that ends a step.
type StepResult = Result<String, Setback>;

struct StoryStep<'s> {
    title: &'static str,
    /// The incident that the step starts, and that is ended after it.
    incident: Option<StagedIncident>,
    run: fn(&Story<'s>) -> StepResult,
}

impl<'s> Story<'s> {
    pub(super) fn new(
        shell: &'s DemoShell,
        traffic: &'s DemoTraffic,
        chat: SocketAddr,
    ) -> Story<'s> {
        Story {
            shell,
            traffic,
            chat,
        }
    }

    /// Runs all steps; returns false if the demo ends first.
    pub(super) fn tell(&self) -> bool {
        let steps = [
            StoryStep {
                title: "A backend of the shop becomes slow, but still passes its health check.",
                incident: Some(StagedIncident::Sick),
                run: Story::sick_backend,
            },
            StoryStep {
                title: "A new version of the shop has a bug. It goes to a few clients first.",
                incident: None,
                run: Story::bad_change,
            },
            StoryStep {
                title: "One tenant floods the search with more than its backends can serve.",
                incident: Some(StagedIncident::Flood),
                run: Story::flood,
            },
            StoryStep {
                title: "One tenant of the sharded API grows, and its group gets most of the load.",
                incident: Some(StagedIncident::Hot),
                run: Story::hot_key,
            },
            StoryStep {
                title: "A second weir serves a chat. It is upgraded while the WebSockets are open.",
                incident: None,
                run: Story::upgrade,
            },
        ];
        let count = steps.len();
        let mut expected = 0;
        for (number, step) in (1..).zip(&steps) {
            output::print(&format!("[{number}/{count}] {}\n", step.title));
            let result = (step.run)(self);
            if self.shell.is_ending() {
                return false;
            }
            expected += usize::from(result.is_ok());
            match result {
                Ok(text) => print_wrapped("  => ", &text),
                Err(Setback::Unexpected(text)) => print_wrapped("  NOT AS EXPECTED: ", &text),
                Err(Setback::DemoEnds) => return false,
            }
            if let Some(incident) = step.incident {
                let _ = self.run(&format!("rm -f {}", self.shell.path(incident.file_name())));
            }
            output::print("\n");
        }
        output::print(&format!(
            "{expected} of {count} steps went as expected.\n\n"
        ));
        true
    }

    fn sick_backend(&self) -> StepResult {
        let before = self.sample(90, is_of_shop)?.only(is_of_shop);
        self.start(StagedIncident::Sick)?;
        let began = Instant::now();
        self.await_attention(&format!("web/{SICK_BACKEND} is slow"))?;
        let seconds = began.elapsed().as_secs_f64();
        let after = self.sample(210, is_of_shop)?.only(is_of_shop);
        let was = before.percent(|request| request.backend == SICK_BACKEND);
        let is = after.percent(|request| request.backend == SICK_BACKEND);
        let text = format!(
            "weir reported it after {seconds:.0} s. The share of {SICK_BACKEND} went from {was:.0} \
             % to {is:.0} %. Of the next {} requests, {} failed; the median took {} ms ({} ms \
             before).",
            after.len(),
            after.failed(),
            after.median_millis(),
            before.median_millis(),
        );
        verdict(is < 10.0 && after.failed() == 0, text)
    }

    fn bad_change(&self) -> StepResult {
        let recording = self.traffic.start_recording();
        self.run(&format!(
            "weir ctl site set shop group={BUGGY_GROUP} --trial 90s"
        ))?;
        let began = Instant::now();
        // Its exit code is 1 if the change is reverted.
        let trial = self.show_and_run("weir ctl trial wait")?;
        let seconds = began.elapsed().as_secs_f64();
        print_lines(&trial.text, |line| !line.contains("on node:"));
        let during = self.finish(&recording, Vec::new())?.only(is_of_shop);
        if trial.is_success {
            self.run("weir ctl site set shop group=web")?;
        }
        if trial.is_success || !trial.text.contains("site shop: errors") {
            return verdict(false, "the trial did not find the errors.".to_owned());
        }
        let after = self.sample(90, is_of_shop)?.only(is_of_shop);
        let text = format!(
            "weir reverted the change by itself after {seconds:.0} s. Until then {} of {} requests \
             failed; of the next {}, {} did.",
            during.failed(),
            during.len(),
            after.len(),
            after.failed(),
        );
        verdict(after.failed() == 0, text)
    }

    fn flood(&self) -> StepResult {
        let before = self.sample(40, is_of_others)?.only(is_of_others);
        self.start(StagedIncident::Flood)?;
        self.await_attention("group search has an adaptive limit")?;
        // The backends first have to work off what they have received.
        self.sample(30, |request| is_of_others(request) && request.is_served)?;
        // The cap of the flood is the last to grow.
        self.sample(30, |request| is_of_flood(request) && request.is_served)?;
        self.await_attention("group search is overloaded")?;
        let during = self.sample(80, is_of_others)?;
        let flood = during.only(is_of_flood);
        let others = during.only(is_of_others);
        let text = format!(
            "The group has requests_max = \"auto\", so weir found a limit when clients began to \
             give up. After that, the other tenants got {} of {} requests served; the median took \
             {} ms ({} ms before). {FLOODING_TENANT} got the capacity that was left: {} of {}.",
            others.len() - others.failed(),
            others.len(),
            others.median_millis(),
            before.median_millis(),
            flood.len() - flood.failed(),
            flood.len(),
        );
        verdict(others.failed() == 0 && flood.failed() > 0, text)
    }

    fn hot_key(&self) -> StepResult {
        self.start(StagedIncident::Hot)?;
        let list = "weir ctl shard hot-keys by-tenant -n 1";
        print_lines(&self.repeat_until(list, has_hot_tenant)?, |_| true);
        let before = self.sample(300, is_of_api)?.only(is_of_api);
        // If someone has watched the rule, its figures include the time before the incident.
        self.poll("weir ctl shard rebalance by-tenant", has_hot_tenant)?;
        let recording = self.traffic.start_recording();
        let moves = self.run("weir ctl shard rebalance by-tenant --apply --wait")?;
        let table = moves.split("\n\n").next().unwrap_or_default();
        print_lines(table, |_| true);
        let during = self.finish(&recording, Vec::new())?.only(is_of_api);
        let after = self.sample(210, is_of_api)?.only(is_of_api);
        let was = before.busiest_group_percent();
        let is = after.busiest_group_percent();
        let failed = during.failed() + after.failed();
        let text = format!(
            "The share of the busiest of three groups went from {was:.0} % to {is:.0} %. Of {} \
             requests during and after the move, {failed} failed.",
            during.len() + after.len(),
        );
        verdict(
            moves.lines().any(has_hot_tenant) && is < was && failed == 0,
            text,
        )
    }

    fn upgrade(&self) -> StepResult {
        let command = format!("weir run -c {}", self.shell.path(CHAT_FILE));
        output::print(&format!("  $ {command} &\n"));
        let mut node = self.shell.spawn(&command)?;
        self.wait_until("it did not listen", || {
            Ok(TcpStream::connect(self.chat).is_ok())
        })?;
        let mut clients = ChatClients::default();
        for _ in 0..WEBSOCKETS {
            clients.connect(self.chat)?;
        }
        self.run(&format!("kill -USR2 {}", node.child.id()))?;
        let began = Instant::now();
        self.wait_until("the old process did not exit", || {
            let has_exited = node.child.try_wait()?.is_some();
            clients.exchange()?;
            Ok(has_exited)
        })?;
        Ok(format!(
            "With carry_connections = true, all {} WebSockets moved to the new process, and the \
             old one exited after {:.0} s. No client reconnected. All {} messages came back in \
             order; the slowest took {} ms.",
            clients.sockets.len(),
            began.elapsed().as_secs_f64(),
            clients.echoed,
            clients.slowest.as_millis(),
        ))
    }

    fn start(&self, incident: StagedIncident) -> StepResult {
        self.run(&format!("touch {}", self.shell.path(incident.file_name())))
    }

    /// Prints and runs a command that must succeed; returns its output.
    fn run(&self, command: &str) -> Result<String, Setback> {
        let output = self.show_and_run(command)?;
        if output.is_success {
            Ok(output.text)
        } else {
            let text = format!("the command failed: {}", output.text);
            Err(Setback::Unexpected(text))
        }
    }

    fn show_and_run(&self, command: &str) -> Result<CommandOutput, Setback> {
        self.check_for_end()?;
        output::print(&format!("  $ {command}\n"));
        let output = self.shell.run(command)?;
        self.check_for_end()?;
        Ok(output)
    }

    /// Waits until the status lists a problem, and prints that line.
    fn await_attention(&self, problem: &str) -> Result<(), Setback> {
        let status = self.repeat_until("weir ctl status", |line| line.contains(problem))?;
        print_lines(&status, |line| line.contains(problem));
        Ok(())
    }

    /// Prints a command, and polls it.
    fn repeat_until(
        &self,
        command: &str,
        is_awaited: impl Fn(&str) -> bool,
    ) -> Result<String, Setback> {
        output::print(&format!("  $ {command}\n"));
        self.poll(command, is_awaited)
    }

    /// Runs a command until a line of its output is the awaited one; returns that output.
    fn poll(&self, command: &str, is_awaited: impl Fn(&str) -> bool) -> Result<String, Setback> {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let output = self.shell.run(command)?;
            if !output.is_success {
                let text = format!("{command} failed: {}", output.text);
                return Err(Setback::Unexpected(text));
            }
            if output.text.lines().any(&is_awaited) {
                return Ok(output.text);
            }
            let next = Instant::now() + REPEAT_EVERY;
            if next > deadline {
                return Err(gave_up(&format!("{command} did not show it")));
            }
            while Instant::now() < next {
                self.check_for_end()?;
                thread::sleep(LOOK_EVERY);
            }
        }
    }

    fn wait_until(
        &self,
        failure: &str,
        mut is_done: impl FnMut() -> io::Result<bool>,
    ) -> Result<(), Setback> {
        let deadline = Instant::now() + PATIENCE;
        while !is_done()? {
            self.check_for_end()?;
            if Instant::now() > deadline {
                return Err(gave_up(failure));
            }
            thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }

    /// Records all requests from now on, until at least `count` of them meet a condition.
    fn sample(
        &self,
        count: usize,
        is_counted: impl Fn(&SeenRequest) -> bool,
    ) -> Result<RequestSample, Setback> {
        let recording = self.traffic.start_recording();
        let deadline = Instant::now() + PATIENCE;
        let mut requests = Vec::new();
        let mut counted = 0;
        while counted < count {
            self.check_for_end()?;
            if Instant::now() > deadline {
                return Err(gave_up(&format!("only {counted} requests ended")));
            }
            if let Ok(request) = recording.recv_timeout(LOOK_EVERY) {
                counted += usize::from(is_counted(&request));
                requests.push(request);
            }
        }
        self.finish(&recording, requests)
    }

    /// Ends a recording, and adds the rest of its requests to `requests`.
    fn finish(
        &self,
        recording: &Receiver<SeenRequest>,
        mut requests: Vec<SeenRequest>,
    ) -> Result<RequestSample, Setback> {
        self.traffic.stop_recording();
        loop {
            self.check_for_end()?;
            match recording.recv_timeout(LOOK_EVERY) {
                Ok(request) => requests.push(request),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(RequestSample(requests)),
            }
        }
    }

    fn check_for_end(&self) -> Result<(), Setback> {
        if self.shell.is_ending() {
            return Err(Setback::DemoEnds);
        }
        Ok(())
    }
}

/// Requests that have ended.
struct RequestSample(Vec<SeenRequest>);

impl RequestSample {
    fn only(&self, is_kept: impl Fn(&SeenRequest) -> bool) -> RequestSample {
        let kept = self.0.iter().filter(|request| is_kept(request));
        RequestSample(kept.cloned().collect())
    }

    fn len(&self) -> usize {
        self.0.len()
    }

    fn failed(&self) -> usize {
        self.0.iter().filter(|request| !request.is_served).count()
    }

    fn percent(&self, is_counted: impl Fn(&SeenRequest) -> bool) -> f64 {
        100.0 * self.only(is_counted).len() as f64 / self.len().max(1) as f64
    }

    fn median_millis(&self) -> u128 {
        let mut durations: Vec<_> = self.0.iter().map(|request| request.duration).collect();
        durations.sort_unstable();
        let median = durations.get(durations.len() / 2);
        median.map_or(0, Duration::as_millis)
    }

    fn busiest_group_percent(&self) -> f64 {
        let groups = self
            .0
            .iter()
            .filter_map(|request| find_group(&request.backend));
        let groups: BTreeSet<&str> = groups.collect();
        let shares = groups
            .into_iter()
            .map(|group| self.percent(|request| find_group(&request.backend) == Some(group)));
        shares.fold(0.0, f64::max)
    }
}

fn is_of_shop(request: &SeenRequest) -> bool {
    request.source.host == SHOP
}

fn is_of_api(request: &SeenRequest) -> bool {
    request.source.host == API
}

fn is_of_flood(request: &SeenRequest) -> bool {
    request.source.tenant == Some(FLOODING_TENANT)
}

/// Reports whether a request is from a tenant of the search that does not flood it.
fn is_of_others(request: &SeenRequest) -> bool {
    request.source.host == SEARCH && !is_of_flood(request)
}

fn has_hot_tenant(line: &str) -> bool {
    line.trim_start().starts_with(HOT_TENANT)
}

fn verdict(is_expected: bool, text: String) -> StepResult {
    if is_expected {
        Ok(text)
    } else {
        Err(Setback::Unexpected(text))
    }
}

fn gave_up(what: &str) -> Setback {
    Setback::Unexpected(format!("{what} within {} s.", PATIENCE.as_secs()))
}

/// Prints some lines of the output of a command.
fn print_lines(text: &str, is_shown: impl Fn(&str) -> bool) {
    for line in text.lines().filter(|line| is_shown(line)) {
        output::print(&format!("    {line}\n"));
    }
}

fn print_wrapped(prefix: &str, text: &str) {
    let mut lines = String::new();
    let mut line = prefix.trim_end().to_owned();
    for word in text.split_whitespace() {
        // A unit stays with its number.
        let is_unit = matches!(word.trim_end_matches(['.', ',', ';']), "%" | "s" | "ms");
        if line.len() + word.len() >= COLUMNS - 4 && !is_unit {
            lines += &format!("{line}\n");
            line = " ".repeat(4);
        }
        line += &format!(" {word}");
    }
    output::print(&format!("{lines}{line}\n"));
}
