//! A fault proxy in front of one backend. It forwards bytes and, on demand, delays, drops, resets
//! or truncates them: the network faults between weir and its backends that a process can simulate.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rustix::net::connect_unspec;
use socket2::SockRef;

use crate::support::port::Port;
use crate::support::upstream::listen;

/// A fault, in effect from the moment it is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Responses are delayed by this much.
    Delay(Duration),
    /// Nothing passes in either direction; connections stay open and new ones are accepted.
    Drop,
    /// Bytes are forwarded unchanged.
    None,
    /// Every connection is reset, new ones as soon as they are accepted.
    Reset,
    /// Responses arrive in chunks of this many bytes with a pause before each.
    Trickle(usize, Duration),
    /// The connection closes after this many bytes of a response.
    Truncate(usize),
}

/// The fault proxy of one backend.
pub struct Between {
    port: Port,
    listener: TcpListener,
    shared: Arc<Shared>,
}

struct Shared {
    fault: Mutex<Fault>,
    behind: SocketAddr,
    open: Mutex<Open>,
}

/// Both sockets of every connection.
#[derive(Default)]
struct Open {
    next: u64,
    ends: HashMap<u64, [TcpStream; 2]>,
}

impl Between {
    /// Starts a proxy in front of `behind`.
    pub fn before(behind: SocketAddr) -> Between {
        let port = Port::fresh();
        let listener = listen(port.address());
        let shared = Arc::new(Shared {
            fault: Mutex::new(Fault::None),
            behind,
            open: Mutex::default(),
        });
        let (accepting, owner) = (listener.try_clone().unwrap(), Arc::clone(&shared));
        thread::spawn(move || {
            while let Ok((stream, _)) = accepting.accept() {
                owner.admit(stream);
            }
        });
        Between {
            port,
            listener,
            shared,
        }
    }

    /// Returns the listening address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Sets the current fault.
    pub fn set(&self, fault: Fault) {
        *self.shared.fault.lock().unwrap() = fault;
        if fault == Fault::Reset {
            let open = self.shared.open.lock().unwrap();
            open.ends.values().flatten().for_each(reset);
        }
    }
}

impl Drop for Between {
    fn drop(&mut self) {
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
        let open = self.shared.open.lock().unwrap();
        open.ends.values().flatten().for_each(reset);
    }
}

/// Closes a connection with RST even if other handles to the socket exist: disconnecting a
/// connected socket makes the kernel send RST.
fn reset(stream: &TcpStream) {
    let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
    let _ = connect_unspec(stream);
}

impl Shared {
    fn fault(&self) -> Fault {
        *self.fault.lock().unwrap()
    }

    fn admit(self: &Arc<Shared>, near: TcpStream) {
        if self.fault() == Fault::Reset {
            return reset(&near);
        }
        // A dead backend would refuse the connection. This proxy has already accepted it and can
        // only reset it.
        let Ok(far) = TcpStream::connect(self.behind) else {
            return reset(&near);
        };
        for stream in [&near, &far] {
            stream.set_nodelay(true).unwrap();
        }
        let mut open = self.open.lock().unwrap();
        let number = open.next;
        open.next += 1;
        let twins = || [near.try_clone().unwrap(), far.try_clone().unwrap()];
        open.ends.insert(number, twins());
        drop(open);
        let [asking, asked] = twins();
        let there = Arc::clone(self);
        thread::spawn(move || there.pump(asking, asked, false));
        let back = Arc::clone(self);
        thread::spawn(move || {
            back.pump(far, near, true);
            back.open.lock().unwrap().ends.remove(&number);
        });
    }

    /// Forwards bytes until one side closes; `responses` is true for the direction from the backend
    /// to the client.
    fn pump(&self, mut from: TcpStream, mut to: TcpStream, responses: bool) {
        let mut buffer = vec![0; 16 * 1024];
        let ended = loop {
            match from.read(&mut buffer) {
                Ok(0) => break true,
                Ok(count) if self.pass(&mut to, &buffer[..count], responses) => {}
                _ => break false,
            }
        };
        if ended {
            drop(to.shutdown(Shutdown::Write))
        } else {
            [&from, &to].into_iter().for_each(reset)
        }
    }

    /// Forwards bytes subject to the current fault; returns false if that closes the connection.
    fn pass(&self, to: &mut TcpStream, bytes: &[u8], responses: bool) -> bool {
        match self.fault() {
            Fault::Drop => true,
            Fault::Reset => false,
            Fault::Delay(delay) if responses => {
                thread::sleep(delay);
                to.write_all(bytes).is_ok()
            }
            Fault::Trickle(bit, pause) if responses => bytes.chunks(bit).all(|bit| {
                thread::sleep(pause);
                to.write_all(bit).is_ok()
            }),
            Fault::Truncate(kept) if responses => {
                let kept = kept.min(bytes.len());
                let _ = to.write_all(&bytes[..kept]);
                let _ = to.shutdown(Shutdown::Both);
                false
            }
            _ => to.write_all(bytes).is_ok(),
        }
    }
}
