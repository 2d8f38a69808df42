//! The packets CONNECT and CONNACK of MQTT 3.1, 3.1.1 and 5.0 (sections 3.1 and 3.2 of each).

use weir_base::fault::Fault;
use weir_config::Protocol;

use super::{FirstMessage, LoginReply, STARTUP_BYTES_MAX, Startup};

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const AUTH: u8 = 0xF0;

/// The flags of CONNECT.
const RESERVED: u8 = 0x01;
const HAS_WILL: u8 = 0x04;
const HAS_USER: u8 = 0x80;

/// Bridges of Mosquitto set this bit of the version.
const BRIDGE: u8 = 0x80;

/// Why reading stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PacketError {
    Short,
    Invalid,
}

/// The bytes left to read.
struct PacketReader<'b>(&'b [u8]);

pub(super) fn read(bytes: &[u8]) -> FirstMessage {
    let bytes = &bytes[..bytes.len().min(STARTUP_BYTES_MAX)];
    let mut packet = PacketReader(bytes);
    let length = match packet.header() {
        Ok(length) => length,
        Err(PacketError::Short) => return FirstMessage::Incomplete,
        Err(PacketError::Invalid) => return FirstMessage::Invalid,
    };
    let is_whole = packet.0.len() >= length;
    packet.0 = &packet.0[..packet.0.len().min(length)];
    let mut startup = Startup {
        protocol: Protocol::Mqtt,
        id: None,
        user: None,
    };
    match packet.keys(&mut startup) {
        Err(PacketError::Invalid) => FirstMessage::Invalid,
        Err(PacketError::Short) if is_whole => FirstMessage::Invalid,
        Ok(()) | Err(PacketError::Short) => {
            if is_whole || bytes.len() == STARTUP_BYTES_MAX {
                FirstMessage::Startup(startup)
            } else {
                FirstMessage::Incomplete
            }
        }
    }
}

pub(super) fn read_reply(bytes: &[u8]) -> LoginReply {
    match bytes {
        [AUTH, ..] => LoginReply::Challenge,
        _ => LoginReply::Final,
    }
}

pub(super) fn is_version_5(bytes: &[u8]) -> bool {
    let mut packet = PacketReader(bytes);
    packet.header().is_ok() && packet.version() == Ok(5)
}

pub(super) fn refusal_3(fault: Fault) -> Vec<u8> {
    let code = match fault {
        // Unacceptable protocol version, the only code for a packet that is wrong.
        Fault::ClientBadRequest => 1,
        // Identifier rejected.
        Fault::NoRoute => 2,
        // Not authorized.
        Fault::Denied => 5,
        // Server unavailable.
        _ => 3,
    };
    vec![CONNACK, 2, 0, code]
}

pub(super) fn refusal_5(fault: Fault) -> Vec<u8> {
    let code = match fault {
        // Malformed packet.
        Fault::ClientBadRequest | Fault::ClientTimeout => 0x81,
        // Client identifier not valid.
        Fault::NoRoute => 0x85,
        // Not authorized.
        Fault::Denied => 0x87,
        // Connection rate exceeded.
        Fault::RateLimited => 0x9F,
        // Server unavailable.
        _ => 0x88,
    };
    vec![CONNACK, 3, 0, code, 0]
}

impl<'b> PacketReader<'b> {
    /// Reads the fixed header, and returns the length of the rest of the packet.
    fn header(&mut self) -> Result<usize, PacketError> {
        if self.byte()? != CONNECT {
            return Err(PacketError::Invalid);
        }
        self.variable_length()
    }

    fn version(&mut self) -> Result<u8, PacketError> {
        let name = match self.take(2)? {
            [0, length @ (4 | 6)] => self.take((*length).into())?,
            _ => return Err(PacketError::Invalid),
        };
        match (name, self.byte()? & !BRIDGE) {
            (b"MQIsdp", version @ 3) | (b"MQTT", version @ (4 | 5)) => Ok(version),
            _ => Err(PacketError::Invalid),
        }
    }

    /// Sets each key of `startup` as soon as it has been read.
    fn keys(&mut self, startup: &mut Startup) -> Result<(), PacketError> {
        let version = self.version()?;
        let flags = self.byte()?;
        if version > 3 && flags & RESERVED != 0 {
            return Err(PacketError::Invalid);
        }
        if flags & HAS_USER == 0 {
            startup.user = Some(Box::default());
        }
        let _keep_alive = self.take(2)?;
        self.skip_properties(version)?;
        startup.id = Some(self.text()?.into());
        if flags & HAS_WILL != 0 {
            self.skip_properties(version)?;
            let _topic = self.block()?;
            let _payload = self.block()?;
        }
        if flags & HAS_USER != 0 {
            startup.user = Some(self.text()?.into());
        }
        Ok(())
    }

    fn skip_properties(&mut self, version: u8) -> Result<(), PacketError> {
        if version == 5 {
            let length = self.variable_length()?;
            self.take(length)?;
        }
        Ok(())
    }

    /// Reads a string. A broker written in C might end it at a NUL.
    fn text(&mut self) -> Result<&'b [u8], PacketError> {
        let text = self.block()?;
        if text.contains(&0) || str::from_utf8(text).is_err() {
            return Err(PacketError::Invalid);
        }
        Ok(text)
    }

    fn block(&mut self) -> Result<&'b [u8], PacketError> {
        let length = u16::from_be_bytes([self.byte()?, self.byte()?]);
        self.take(length.into())
    }

    /// Reads a number of up to four bytes with seven bits each, the lowest first.
    fn variable_length(&mut self) -> Result<usize, PacketError> {
        let mut length = 0;
        for position in 0..4 {
            let byte = self.byte()?;
            length |= usize::from(byte & 0x7F) << (7 * position);
            if byte < 0x80 {
                return Ok(length);
            }
        }
        Err(PacketError::Invalid)
    }

    fn byte(&mut self) -> Result<u8, PacketError> {
        Ok(self.take(1)?[0])
    }

    fn take(&mut self, count: usize) -> Result<&'b [u8], PacketError> {
        self.0.split_off(..count).ok_or(PacketError::Short)
    }
}
