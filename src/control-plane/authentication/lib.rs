//! Verifies passwords for the workers.
//!
//! That takes too long for a worker, so workers send questions to a thread. Passwords are hashed on
//! further threads with a low priority. Every queue has a limit: beyond it questions fail at once,
//! and a request whose question fails does not pass.

mod md5_crypt;
mod passwords;

use std::io;
use std::sync::Arc;
use std::thread;

use tokio::runtime::Builder;
use tokio::sync::mpsc;
use weir_link::authentication::{AuthQuestion, Authenticator};
use weir_runtime::cpu::priority::lower_priority;

use self::passwords::{HASHES_MAX, PasswordQueues};

/// Maximum number of questions that wait for the thread.
const QUESTIONS_MAX: usize = 1024;

/// Responds to the questions of the workers.
pub struct AuthService {
    questions: mpsc::Sender<AuthQuestion>,
}

impl Authenticator for AuthService {
    fn ask(&self, question: AuthQuestion) -> bool {
        self.questions.try_send(question).is_ok()
    }
}

impl AuthService {
    /// Starts the thread, which ends with the service.
    ///
    /// # Errors
    /// If the thread cannot be created.
    pub fn start() -> io::Result<AuthService> {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(PasswordQueues::COUNT * HASHES_MAX)
            .thread_name("weir-auth-slow")
            .on_thread_start(|| {
                let _ = lower_priority();
            })
            .build()?;
        let (sender, questions) = mpsc::channel(QUESTIONS_MAX);
        let thread = thread::Builder::new().name("weir-auth".to_owned());
        thread.spawn(move || runtime.block_on(serve_all(questions)))?;
        Ok(AuthService { questions: sender })
    }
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
