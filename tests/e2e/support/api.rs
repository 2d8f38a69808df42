//! A client of the admin API.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use super::message::Head;
use super::{PATIENCE, Proxy, TOKEN};

/// The API's address and the headers that every request carries.
#[derive(Clone)]
pub struct Api {
    door: Door,
    fields: Vec<(String, String)>,
}

#[derive(Clone)]
enum Door {
    Address(SocketAddr),
    Socket(PathBuf),
}

/// A response.
#[derive(Debug)]
pub struct Reply {
    /// The head.
    pub head: Head,
    /// The body as text.
    pub text: String,
}

impl Proxy {
    /// Returns a client of this proxy's admin API that sends the token.
    pub fn api(&self) -> Api {
        let token = format!("Bearer {TOKEN}");
        self.api_without_token().with("Authorization", token)
    }

    /// Returns a client of this proxy's admin API that sends no token.
    pub fn api_without_token(&self) -> Api {
        Api::at(self.admin_address())
    }
}

impl Api {
    /// Returns a client of the API at this address, without a token.
    pub fn at(address: SocketAddr) -> Api {
        Api {
            door: Door::Address(address),
            fields: Vec::new(),
        }
    }

    /// Returns a client of the API at a unix socket.
    pub fn at_socket(path: &Path) -> Api {
        let api = Api {
            door: Door::Socket(path.to_owned()),
            fields: Vec::new(),
        };
        api.with("Authorization", format!("Bearer {TOKEN}"))
    }

    /// Returns the same client with a further header field.
    pub fn with(&self, name: &str, value: impl ToString) -> Api {
        let mut with = self.clone();
        with.fields.push((name.to_owned(), value.to_string()));
        with
    }

    /// Sends a GET.
    #[track_caller]
    pub fn get(&self, target: &str) -> Reply {
        self.ask("GET", target, None)
    }

    /// Sends a PUT with JSON.
    #[track_caller]
    pub fn put(&self, target: &str, body: Value) -> Reply {
        self.ask("PUT", target, Some(body.to_string()))
    }

    /// Sends a PATCH with JSON.
    #[track_caller]
    pub fn patch(&self, target: &str, body: Value) -> Reply {
        self.ask("PATCH", target, Some(body.to_string()))
    }

    /// Sends a POST with JSON.
    #[track_caller]
    pub fn post(&self, target: &str, body: Value) -> Reply {
        self.ask("POST", target, Some(body.to_string()))
    }

    /// Sends a DELETE.
    #[track_caller]
    pub fn delete(&self, target: &str) -> Reply {
        self.ask("DELETE", target, None)
    }

    /// Sends a request.
    #[track_caller]
    pub fn ask(&self, method: &str, target: &str, body: Option<String>) -> Reply {
        let asked = self.try_ask(method, target, body, PATIENCE);
        asked.unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }

    /// Sends a request to a node that may be down or not respond within this time.
    pub fn try_ask(
        &self,
        method: &str,
        target: &str,
        body: Option<String>,
        within: Duration,
    ) -> io::Result<Reply> {
        let has = |wanted: &str| self.fields.iter().any(|(name, _)| name == wanted);
        let has_type = has("Content-Type");
        let mut text = format!("{method} {target} HTTP/1.1\r\nConnection: close\r\n");
        if !has("Host") {
            text.push_str("Host: localhost\r\n");
        }
        if let Some(body) = &body {
            if !has_type {
                text.push_str("Content-Type: application/json\r\n");
            }
            text.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        for (name, value) in &self.fields {
            text.push_str(&format!("{name}: {value}\r\n"));
        }
        text.push_str("\r\n");
        text.push_str(body.as_deref().unwrap_or(""));
        let response = match &self.door {
            Door::Address(address) => {
                let stream = TcpStream::connect(address)?;
                stream.set_read_timeout(Some(within))?;
                exchange(stream, &text)
            }
            Door::Socket(path) => {
                let stream = UnixStream::connect(path)?;
                stream.set_read_timeout(Some(within))?;
                exchange(stream, &text)
            }
        };
        Reply::parse(&response).map_err(io::Error::other)
    }
}

fn exchange(mut stream: impl Read + Write, request: &str) -> Vec<u8> {
    // An error response may arrive before all of a large body was read.
    let _ = stream.write_all(request.as_bytes());
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    response
}

impl Reply {
    /// Reads a complete response; a truncated one is an error.
    fn parse(response: &[u8]) -> Result<Reply, String> {
        let end = response.windows(4).position(|window| window == b"\r\n\r\n");
        let (head, body) = response.split_at(end.ok_or("no answer")? + 4);
        let head = Head::parse(head.to_vec())?;
        let told = head
            .field("content-length")
            .and_then(|text| text.parse().ok());
        if told.is_some_and(|told: usize| told != body.len()) {
            return Err(format!("{} of {told:?} bytes of an answer", body.len()));
        }
        let text = String::from_utf8(body.to_vec()).map_err(|error| error.to_string())?;
        Ok(Reply { head, text })
    }

    /// The status code.
    #[track_caller]
    pub fn status(&self) -> u16 {
        self.head.status()
    }

    /// The body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the status code and returns the body.
    #[track_caller]
    pub fn expect(&self, status: u16) -> Value {
        assert_eq!(self.status(), status, "{}", self.text);
        if self.text.is_empty() {
            Value::Null
        } else {
            self.json()
        }
    }

    /// The epoch in the response, which the body and the ETag must agree on.
    #[track_caller]
    pub fn epoch(&self) -> u64 {
        let epoch = self.json()["epoch"]
            .as_u64()
            .unwrap_or_else(|| panic!("{self:?}"));
        assert_eq!(self.head.field("etag"), Some(&*format!("\"{epoch}\"")));
        epoch
    }

    /// Asserts an RFC 9457 error and returns `object field` of each problem.
    #[track_caller]
    pub fn rejected(&self, status: u16) -> Vec<String> {
        let body = self.expect(status);
        assert_eq!(
            self.head.field("content-type"),
            Some("application/problem+json")
        );
        assert_eq!(body["status"], status);
        assert!(
            body["detail"].is_string() && body["title"].is_string(),
            "{body}"
        );
        let errors = body["errors"].as_array().cloned().unwrap_or_default();
        let told = errors.iter().map(|error| {
            let text = |key: &str| error[key].as_str().unwrap_or("-").to_owned();
            assert!(
                !text("problem").is_empty() && !text("fix").is_empty(),
                "{error}"
            );
            format!("{} {}", text("object"), text("field"))
        });
        told.collect()
    }
}
