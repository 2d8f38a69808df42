//! Verifies passwords for the workers.
//!
//! That takes too long for a worker, so workers send questions to a thread, which starts with the
//! first question. Passwords are hashed on further threads with a low priority. Every queue has a
//! limit: beyond it questions fail at once, and a request whose question fails does not pass.

mod md5_crypt;
mod passwords;

use std::io;
use std::sync::{Arc, OnceLock};
use std::thread;

use rustix::process::getpid;
use rustix::thread::{sched_getaffinity, sched_setaffinity};
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use weir_link::authentication::{AuthQuestion, Authenticator};
use weir_runtime::cpu::priority::lower_priority;

use self::passwords::{HASHES_MAX, PasswordQueues};

/// Maximum number of questions that wait for the thread.
const QUESTIONS_MAX: usize = 1024;

/// Responds to the questions of the workers.
#[derive(Default)]
pub struct AuthService {
    /// `None` if the thread could not be started.
    questions: OnceLock<Option<mpsc::Sender<AuthQuestion>>>,
}

impl Authenticator for AuthService {
    fn ask(&self, question: AuthQuestion) -> bool {
        let questions = self.questions.get_or_init(|| match start() {
            Ok(questions) => Some(questions),
            Err(error) => {
                tracing::error!(%error, "cannot authenticate clients: no thread for it");
                None
            }
        });
        let questions = questions.as_ref();
        questions.is_some_and(|questions| questions.try_send(question).is_ok())
    }
}

fn start() -> io::Result<mpsc::Sender<AuthQuestion>> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(PasswordQueues::COUNT * HASHES_MAX)
        .thread_name("weir-auth-slow")
        .on_thread_start(|| {
            let _ = lower_priority();
        })
        .build()?;
    let (sender, questions) = mpsc::channel(QUESTIONS_MAX);
    let thread = thread::Builder::new().name("weir-auth".to_owned());
    thread.spawn(move || {
        // A worker has started this thread, which is therefore pinned to the CPU of that worker.
        // Give it the CPUs of the main thread instead.
        let cpus = sched_getaffinity(Some(getpid()));
        let _ = cpus.and_then(|cpus| sched_setaffinity(None, &cpus));
        runtime.block_on(serve_all(questions));
    })?;
    Ok(sender)
}

async fn serve_all(mut questions: mpsc::Receiver<AuthQuestion>) {
    let queues = Arc::new(PasswordQueues::new());
    while let Some(question) = questions.recv().await {
        let queues = Arc::clone(&queues);
        tokio::spawn(async move {
            let AuthQuestion {
                rules,
                attempt,
                replies,
                id,
            } = question;
            let (hash, _) = rules.password_hash(&attempt.credentials.name);
            let passwords = queues.for_hash(hash);
            let result = passwords.verify(Arc::clone(&rules), attempt).await;
            replies.push(id, result);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::task::Waker;
    use std::time::{Duration, Instant};

    use rustix::thread::CpuSet;

    use super::*;
    use weir_balance::admission::authentication::{AuthRules, Credentials, PasswordAttempt};
    use weir_balance::admission::client_limits::ClientLimits;
    use weir_base::slab::Key;
    use weir_config::{Authentication, BasicAuth};
    use weir_link::authentication::AuthReplies;

    /// Returns the CPUs of the threads with this name.
    fn cpus_of(name: &str) -> Vec<String> {
        let tasks = fs::read_dir("/proc/self/task").unwrap();
        let statuses = tasks.filter_map(|task| {
            let status = fs::read_to_string(task.unwrap().path().join("status")).ok()?;
            let field = |name: &str| {
                let line = status.lines().find_map(|line| line.strip_prefix(name))?;
                Some(line.trim().to_owned())
            };
            (field("Name:")? == name).then(|| field("Cpus_allowed_list:"))?
        });
        statuses.collect()
    }

    #[test]
    fn thread_does_not_inherit_the_only_cpu_of_a_worker() {
        let all = sched_getaffinity(Some(getpid())).unwrap();
        let replies = AuthReplies::new(Waker::noop().clone());
        let limits = Arc::new(ClientLimits::new(1));
        let method = Authentication::Basic(BasicAuth::default());
        let question = AuthQuestion {
            rules: Arc::new(AuthRules::new(&method, &limits, &Default::default())),
            attempt: PasswordAttempt {
                credentials: Credentials {
                    name: "a".to_owned(),
                    password: Vec::new(),
                },
                client: [192, 0, 2, 1].into(),
                unix_micros: 1,
            },
            replies: replies.clone(),
            id: (Key::new(0, 0), 1),
        };
        let worker = move || {
            let mut first = CpuSet::new();
            let is_allowed = |cpu: &usize| all.is_set(*cpu);
            first.set((0..CpuSet::MAX_CPU).find(is_allowed).unwrap());
            sched_setaffinity(None, &first).unwrap();
            let service = AuthService::default();
            assert!(service.ask(question));
            let began = Instant::now();
            while replies.is_empty() {
                assert!(began.elapsed() < Duration::from_secs(20));
                thread::sleep(Duration::from_millis(1));
            }
            // The thread ends with the service.
            let found = cpus_of("weir-auth");
            drop(service);
            found
        };
        let found = thread::spawn(worker).join().unwrap();
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let [cpus] = &found[..] else {
            panic!("{found:?}");
        };
        assert!(status.contains(&format!("Cpus_allowed_list:\t{cpus}\n")));
    }
}
