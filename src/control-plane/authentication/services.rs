//! Asks other services whether a request may pass, over connections that are kept.
//!
//! A client's request may pass only after a complete 2xx response. A kept connection may have been
//! closed meanwhile, so a question that fails on it is sent again over a new connection. That is
//! safe, because a question changes nothing.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, broadcast};
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};
use weir_balance::admission::authentication::{AuthResult, AuthRules};
use weir_base::time::throttle::Throttle;
use weir_config::{AuthProtocol, ForwardAuth, HeaderLine, HttpUrl, is_changeable_header};
use weir_http::{
    Body, BodyFraming, BodyLimits, FIELDS_MAX, FieldStorage, Framing, HeadLimits, Method, NoHead,
    parse_response,
};

/// Maximum size of a response head.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Maximum size of a response body. The client gets it if the request may not pass.
const BODY_BYTES_MAX: u64 = 64 * 1024;

/// Maximum number of requests that wait for responses from one URL.
const REQUESTS_MAX: usize = 1024;

/// Maximum number of running lookups. A slow one holds about a dozen sockets. If there are more,
/// the oldest is abandoned, so that slow names never keep a quick one out.
const LOOKUPS_MAX: usize = 1024;

/// Maximum number of idle connections kept to each service.
const IDLE_MAX: usize = 64;

/// Time after which the other addresses of a service are tried beside the first.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// Headers of a response that the client gets if its request may not pass.
const PASSED_ON: [&str; 4] = ["location", "set-cookie", "www-authenticate", "x-request-id"];

/// Headers that describe a response itself, besides those that begin with `Content-`.
const OF_RESPONSE: [&str; 3] = ["date", "server", "set-cookie"];

/// Looks up the addresses of a `host:port`.
///
/// Lookups must not wait for each other, or one tenant could block the services of others with
/// names that resolve slowly. There is no fallback to the last known address, because that tenant
/// may own the address by now and could then allow or deny the requests.
pub type LookUp = fn(Arc<str>) -> Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// The addresses of a service, or the reason why there are none.
type ServiceAddresses = Result<Arc<[SocketAddr]>, String>;

struct RunningLookup {
    sender: broadcast::Sender<ServiceAddresses>,
    started: Instant,
    task: AbortHandle,
}

/// The services that decide whether a request may pass.
pub(super) struct Services {
    /// Idle connections by host and port.
    idle: Mutex<BTreeMap<Arc<str>, Vec<TcpStream>>>,
    /// The places for requests to each URL. If a service had one set, a route that names a slow
    /// path of it could stop all other routes that use it.
    places: Mutex<BTreeMap<[Arc<str>; 2], Arc<Semaphore>>>,
    look_up: LookUp,
    /// Running lookups by host and port.
    lookups: Arc<Mutex<BTreeMap<Arc<str>, RunningLookup>>>,
    /// Time of the last warning, and the number of failures since.
    warned: Mutex<(Throttle<Instant>, u64)>,
}

struct ServiceResponse {
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    body: Vec<u8>,
}

/// The head of a response, as far as it is needed.
struct ResponseStart {
    status: u16,
    fields: Vec<(String, Vec<u8>)>,
    framing: Framing,
    keeps_alive: bool,
    length: usize,
}

impl Services {
    pub(super) fn new(look_up: LookUp) -> Services {
        Services {
            idle: Mutex::default(),
            places: Mutex::default(),
            look_up,
            lookups: Arc::default(),
            warned: Mutex::default(),
        }
    }

    /// Asks whether a request may pass.
    pub(super) async fn ask(
        &self,
        rules: &AuthRules,
        forward: &ForwardAuth,
        request: &[u8],
    ) -> AuthResult {
        let service = &forward.url.authority;
        let places = self.url_semaphore(&forward.url);
        let Ok(_place) = places.try_acquire() else {
            return AuthResult::Failed;
        };
        match timeout(forward.timeout, self.exchange(service, request)).await {
            Ok(Ok(response)) => match response.status {
                500.. => self.failed(service, &format!("it responded with {}", response.status)),
                _ => response.judge(rules, forward),
            },
            Ok(Err(error)) => self.failed(service, &error.to_string()),
            Err(_) => self.failed(service, "no response in time"),
        }
    }

    /// Returns the places for requests to a URL, and forgets those that nothing waits for.
    fn url_semaphore(&self, url: &HttpUrl) -> Arc<Semaphore> {
        let mut all = self.places.lock();
        all.retain(|_, places| Arc::strong_count(places) > 1);
        let places = all.entry([&url.authority, &url.path].map(Arc::clone));
        Arc::clone(places.or_insert_with(|| Arc::new(Semaphore::new(REQUESTS_MAX))))
    }

    /// Logs why a service did not decide about a request, at most once a minute.
    fn failed(&self, service: &str, why: &str) -> AuthResult {
        let (throttle, suppressed) = &mut *self.warned.lock();
        if !throttle.admit(Instant::now()) {
            *suppressed += 1;
            return AuthResult::Failed;
        }
        let more = match std::mem::take(suppressed) {
            0 => String::new(),
            count => format!("; {count} more since the last warning"),
        };
        tracing::warn!("forward_auth at {service}: {why}; a request was rejected{more}");
        AuthResult::Failed
    }

    async fn exchange(&self, service: &Arc<str>, request: &[u8]) -> io::Result<ServiceResponse> {
        let responded = match self.idle_connection(service) {
            Some(stream) => talk(stream, request).await.ok(),
            None => None,
        };
        let (response, stream) = match responded {
            Some(responded) => responded,
            None => talk(self.connect(service).await?, request).await?,
        };
        if let Some(stream) = stream {
            self.keep(service, stream);
        }
        Ok(response)
    }

    async fn connect(&self, service: &Arc<str>) -> io::Result<TcpStream> {
        // Removes closed connections, including those to services that are no longer configured.
        self.idle().retain(|_, idle| {
            idle.retain(is_quiet);
            !idle.is_empty()
        });
        if let Ok(address) = service.parse::<SocketAddr>() {
            return TcpStream::connect(address).await;
        }
        let mut lookup = self.join_lookup(service);
        let Ok(found) = lookup.recv().await else {
            return Err(io::Error::other("too many slow lookups"));
        };
        let addresses = found.map_err(io::Error::other)?;
        connect_to_any(&addresses).await
    }

    /// Joins the running lookup of a service, or starts one. It has its own task, because the
    /// request that starts it may give up before the others.
    fn join_lookup(&self, service: &Arc<str>) -> broadcast::Receiver<ServiceAddresses> {
        let mut running = self.lookups.lock();
        if let Some(lookup) = running.get(service) {
            return lookup.sender.subscribe();
        }
        if running.len() >= LOOKUPS_MAX {
            let oldest = running.iter().min_by_key(|(_, lookup)| lookup.started);
            let name = oldest.map(|(name, _)| Arc::clone(name));
            if let Some(lookup) = name.and_then(|name| running.remove(&name)) {
                lookup.task.abort();
            }
        }
        let (sender, receiver) = broadcast::channel::<ServiceAddresses>(1);
        let looking = (self.look_up)(Arc::clone(service));
        let lookups = Arc::clone(&self.lookups);
        let name = Arc::clone(service);
        let task = tokio::spawn(async move {
            let found: ServiceAddresses = match looking.await {
                Ok(addresses) => Ok(addresses.into()),
                Err(error) => Err(error.to_string()),
            };
            let mut running = lookups.lock();
            if let Some(lookup) = running.remove(&name) {
                let _ = lookup.sender.send(found);
            }
        });
        let lookup = RunningLookup {
            sender,
            started: Instant::now(),
            task: task.abort_handle(),
        };
        running.insert(Arc::clone(service), lookup);
        receiver
    }

    fn idle_connection(&self, service: &Arc<str>) -> Option<TcpStream> {
        let mut all = self.idle();
        let idle = all.get_mut(service)?;
        std::iter::from_fn(|| idle.pop()).find(is_quiet)
    }

    fn keep(&self, service: &Arc<str>, stream: TcpStream) {
        let mut all = self.idle();
        let idle = all.entry(Arc::clone(service)).or_default();
        if idle.len() < IDLE_MAX {
            idle.push(stream);
        }
    }

    fn idle(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Vec<TcpStream>>> {
        self.idle.lock()
    }
}

/// Tries the addresses in their order. If that takes long, also tries them from the end, where
/// those of the other family are.
async fn connect_to_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    let fallback = async {
        sleep(FALLBACK_DELAY).await;
        let others: Vec<SocketAddr> = addresses.iter().skip(1).rev().copied().collect();
        TcpStream::connect(&others[..]).await
    };
    tokio::select! {
        connected = TcpStream::connect(addresses) => connected,
        Ok(stream) = fallback => Ok(stream),
    }
}

/// Reports whether the service has neither closed an idle connection nor sent anything over it.
fn is_quiet(stream: &TcpStream) -> bool {
    let read = stream.try_read(&mut [0]);
    read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

impl ServiceResponse {
    fn judge(self, rules: &AuthRules, forward: &ForwardAuth) -> AuthResult {
        let is_ext_authz = forward.protocol == AuthProtocol::ExtAuthz;
        match self.status {
            200 if is_ext_authz && forward.set_header.is_empty() => {
                let fields = self.fields.iter();
                let copied = fields
                    .filter(|(name, _)| is_for_backend(name))
                    .map(|(name, value)| HeaderLine::from_bytes(name, value));
                rules.admit(copied.collect(), self.fields_named(&["set-cookie"]))
            }
            201..=299 if is_ext_authz => rules.reject(403, None, Vec::new()),
            200..=299 => {
                let copied = forward.set_header.iter().flat_map(|header| {
                    let fields = self.fields.iter();
                    fields
                        .filter(|(name, _)| name.eq_ignore_ascii_case(&header.source))
                        .map(|(name, value)| {
                            // Without a new name, the backend gets the spelling of the service.
                            let is_renamed = header.name != header.source;
                            HeaderLine::from_bytes(
                                if is_renamed { &header.name } else { name },
                                value,
                            )
                        })
                });
                rules.admit(copied.collect(), self.fields_named(&["set-cookie"]))
            }
            300..=499 => {
                let kind = self
                    .fields
                    .iter()
                    .find(|(name, _)| name.eq_ignore_ascii_case("content-type"))
                    .and_then(|(_, kind)| str::from_utf8(kind).ok())
                    .unwrap_or("text/plain; charset=utf-8");
                let text = String::from_utf8_lossy(&self.body).into_owned();
                let page = (!text.is_empty()).then_some((kind.to_owned(), text));
                rules.reject(self.status, page, self.fields_named(&PASSED_ON))
            }
            _ => AuthResult::Failed,
        }
    }

    fn fields_named(&self, names: &[&str]) -> Vec<HeaderLine> {
        let fields = self.fields.iter();
        fields
            .filter(|(name, _)| names.iter().any(|known| known.eq_ignore_ascii_case(name)))
            .map(|(name, value)| HeaderLine::from_bytes(name, value))
            .collect()
    }
}

fn is_for_backend(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    is_changeable_header(&name) && !name.starts_with("content-") && !OF_RESPONSE.contains(&&*name)
}

fn rejected(rejection: weir_http::Rejection) -> io::Error {
    io::Error::other(rejection.reason.name())
}

/// Sends a request and reads the response. Returns the connection if it can be used again.
async fn talk(
    mut stream: TcpStream,
    request: &[u8],
) -> io::Result<(ServiceResponse, Option<TcpStream>)> {
    stream.set_nodelay(true)?;
    stream.write_all(request).await?;
    let mut bytes = Vec::with_capacity(4096);
    let method = if request.starts_with(b"HEAD ") {
        Method::Head
    } else {
        Method::Get
    };
    let head = loop {
        match read_head(&bytes, method)? {
            Some(head) if head.status < 200 => drop(bytes.drain(..head.length)),
            Some(head) => break head,
            None if stream.read_buf(&mut bytes).await? == 0 => {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            None => {}
        }
    };
    let limits = BodyLimits {
        body_bytes: BODY_BYTES_MAX,
        trailer_bytes: HEAD_BYTES_MAX,
    };
    let mut body = Body::new(head.framing, BodyFraming::Raw, limits);
    let mut content = Vec::new();
    bytes.drain(..head.length);
    let is_clean = loop {
        if body.is_oversized() {
            return Err(io::Error::other("the response is too long"));
        }
        let taken = body.transcode(&bytes, &mut content).map_err(rejected)?;
        if body.is_done() {
            break taken == bytes.len();
        }
        bytes.clear();
        if stream.read_buf(&mut bytes).await? == 0 {
            body.finish_at_eof(&mut content).map_err(rejected)?;
            break false;
        }
    };
    let response = ServiceResponse {
        status: head.status,
        fields: head.fields,
        body: content,
    };
    let is_reusable = is_clean && head.keeps_alive && head.framing != Framing::UntilClose;
    Ok((response, is_reusable.then_some(stream)))
}

/// Reads a response head; returns `None` if it is incomplete.
fn read_head(bytes: &[u8], method: Method) -> io::Result<Option<ResponseStart>> {
    let limits = HeadLimits {
        head_bytes: HEAD_BYTES_MAX,
        fields: FIELDS_MAX,
        target_bytes: 0,
    };
    let mut storage = FieldStorage::new();
    match parse_response(bytes, &limits, &mut storage) {
        Ok(head) => Ok(Some(ResponseStart {
            status: head.status(),
            fields: head
                .fields()
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect(),
            framing: head.framing(method),
            keeps_alive: head.keeps_alive(),
            length: head.head_len(),
        })),
        Err(NoHead::Partial) => Ok(None),
        Err(NoHead::Rejected(rejection)) => Err(rejected(rejection)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use weir_balance::admission::client_limits::ClientLimits;
    use weir_balance::rules::{Variables, edit_request};
    use weir_config::{Authentication, CopiedHeader};

    #[test]
    fn header_of_the_service_can_be_renamed() {
        let forward = ForwardAuth {
            set_header: vec![CopiedHeader {
                name: "X-User".into(),
                source: "x-auth-user".into(),
            }],
            ..ForwardAuth::default()
        };
        let limits = Arc::new(ClientLimits::new(1));
        let rules = AuthRules::new(&Authentication::Forward(forward.clone()), &limits);
        let fields = [("X-User", "other"), ("X-Auth-User", "alice")];
        let response = ServiceResponse {
            status: 204,
            fields: fields
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            body: Vec::new(),
        };
        let AuthResult::Admitted(grant) = response.judge(&rules, &forward) else {
            panic!("not admitted");
        };
        let head = b"GET / HTTP/1.1\r\nHost: h\r\nX-User: root\r\n\r\n";
        let edited = edit_request(head, &[&grant.request], &Variables::default()).unwrap();
        assert_eq!(
            edited,
            b"GET / HTTP/1.1\r\nHost: h\r\nX-User: alice\r\n\r\n"
        );
    }

    #[test]
    fn value_that_is_not_utf8_reaches_the_backend() {
        let forward = ForwardAuth {
            protocol: AuthProtocol::ExtAuthz,
            ..ForwardAuth::default()
        };
        let limits = Arc::new(ClientLimits::new(1));
        let rules = AuthRules::new(&Authentication::Forward(forward.clone()), &limits);
        let response = b"HTTP/1.1 200 OK\r\nX-User: Jos\xe9\r\n\r\n";
        let response = ServiceResponse {
            status: 200,
            fields: read_head(response, Method::Get).unwrap().unwrap().fields,
            body: Vec::new(),
        };
        let AuthResult::Admitted(grant) = response.judge(&rules, &forward) else {
            panic!("not admitted");
        };
        let head = b"GET / HTTP/1.1\r\nHost: h\r\nX-User: root\r\n\r\n";
        let edited = edit_request(head, &[&grant.request], &Variables::default()).unwrap();
        assert!(edited.ends_with(b"Host: h\r\nX-User: Jos\xe9\r\n\r\n"));
    }

    #[test]
    fn ext_authz_admits_with_200_only_and_replaces_the_headers_of_the_client() {
        let forward = ForwardAuth {
            protocol: AuthProtocol::ExtAuthz,
            ..ForwardAuth::default()
        };
        let limits = Arc::new(ClientLimits::new(1));
        let rules = AuthRules::new(&Authentication::Forward(forward.clone()), &limits);
        let fields = [("X-User", "alice"), ("Content-Length", "0"), ("Host", "x")];
        let [admitted, rejected] = [200, 204].map(|status| {
            let response = ServiceResponse {
                status,
                fields: fields
                    .map(|(name, value)| (name.into(), value.into()))
                    .into(),
                body: Vec::new(),
            };
            response.judge(&rules, &forward)
        });
        assert!(matches!(rejected, AuthResult::Rejected(_)));
        let AuthResult::Admitted(grant) = admitted else {
            panic!("not admitted");
        };
        let head = b"GET / HTTP/1.1\r\nHost: h\r\nX-User: root\r\n\r\n";
        let edited = edit_request(head, &[&grant.request], &Variables::default()).unwrap();
        assert_eq!(
            edited,
            b"GET / HTTP/1.1\r\nHost: h\r\nX-User: alice\r\n\r\n"
        );
    }

    /// Resolves `auth:PORT` to the loopback address. Lookups of other names never end.
    fn slow_dns(
        service: Arc<str>,
    ) -> Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>> {
        Box::pin(async move {
            match service.strip_prefix("auth:") {
                Some(port) => Ok(vec![([127, 0, 0, 1], port.parse().unwrap()).into()]),
                None => std::future::pending().await,
            }
        })
    }

    #[tokio::test]
    async fn lookups_that_hang_delay_no_other_service() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let services = Arc::new(Services::new(slow_dns));
        for number in 0..100 {
            let services = Arc::clone(&services);
            let name = format!("slow-{number}:80").into();
            tokio::spawn(async move { services.connect(&name).await });
        }
        tokio::task::yield_now().await;
        let name = format!("auth:{}", listener.local_addr().unwrap().port()).into();
        let connected = timeout(Duration::from_secs(60), services.connect(&name)).await;
        assert!(matches!(connected, Ok(Ok(_))));
    }

    #[tokio::test]
    async fn requests_share_a_running_lookup_but_not_a_finished_one() {
        let services = Services::new(slow_dns);
        let name: Arc<str> = Arc::from("auth:80");
        let mut first = services.join_lookup(&name);
        let second = services.join_lookup(&name);
        assert!(first.same_channel(&second));
        assert_eq!(first.recv().await.unwrap().unwrap().len(), 1);
        assert!(!first.same_channel(&services.join_lookup(&name)));
    }

    #[tokio::test]
    async fn oldest_lookup_makes_room_for_a_new_one() {
        let services = Services::new(slow_dns);
        let oldest = services.join_lookup(&Arc::from("slow-old:80"));
        sleep(Duration::from_millis(1)).await;
        for number in 1..LOOKUPS_MAX {
            services.join_lookup(&Arc::from(format!("slow-{number}:80")));
        }
        assert!(!oldest.is_closed());
        let mut quick = services.join_lookup(&Arc::from("auth:80"));
        assert!(oldest.is_closed());
        assert!(quick.recv().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn address_that_does_not_respond_is_passed_over() {
        // A listener drops connection attempts once its queue is full.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let full = socket.listen(1).unwrap();
        let dead = full.local_addr().unwrap();
        let mut queued = Vec::new();
        while let Ok(stream) = timeout(FALLBACK_DELAY, TcpStream::connect(dead)).await {
            queued.push(stream.unwrap());
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let alive = listener.local_addr().unwrap();
        let addresses = [dead, alive];
        let connected = timeout(Duration::from_secs(60), connect_to_any(&addresses)).await;
        assert_eq!(connected.unwrap().unwrap().peer_addr().unwrap(), alive);
    }

    #[tokio::test]
    async fn url_that_hangs_takes_no_places_of_another() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let service = |path: &str| ForwardAuth {
            url: HttpUrl {
                authority: listener.local_addr().unwrap().to_string().into(),
                path: path.into(),
            },
            ..ForwardAuth::default()
        };
        let responses = service("/verify");
        let hangs = service("/slow");
        let limits = Arc::new(ClientLimits::new(1));
        let rules = AuthRules::new(&Authentication::Forward(responses.clone()), &limits);
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let response = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
            stream.write_all(response).await.unwrap();
        });
        let services = Services::new(slow_dns);
        let places = services.url_semaphore(&hangs.url);
        let _waiting = places.try_acquire_many(REQUESTS_MAX as u32).unwrap();
        let result = services.ask(&rules, &hangs, b"").await;
        assert!(matches!(result, AuthResult::Failed));
        let result = services
            .ask(&rules, &responses, b"GET / HTTP/1.1\r\n\r\n")
            .await;
        assert!(matches!(result, AuthResult::Admitted(_)), "{result:?}");
    }
}
