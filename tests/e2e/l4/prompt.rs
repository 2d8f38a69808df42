//! Completed sends are handled promptly, even if nothing else happens on the worker.

use crate::support::{Settings, Upstream, promptly};

#[test]
fn fin_follows_the_last_bytes_without_delay() {
    let upstream = Upstream::scripted(|mut connection| {
        let (request, _) = connection.read_to_end();
        connection.send(request);
    });
    let proxy = Settings::tcp_to(&[&upstream]).workers("1").start();
    for bytes in [1, 20_000, 300_000] {
        let request = vec![b'x'; bytes];
        promptly(&format!("{bytes} bytes"), || {
            let mut client = proxy.connect();
            client.send(&request).finish();
            assert_eq!(client.read_to_end().0.len(), bytes);
        });
    }
}
