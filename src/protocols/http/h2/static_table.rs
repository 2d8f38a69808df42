//! The static table of HPACK (RFC 7541 appendix A).

/// Name and value of the entries, the first of which has index 1.
pub(super) static FIELDS: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// For the hash of each name: its index, or 0.
static INDEXES: [u8; 256] = indexes();

const fn indexes() -> [u8; 256] {
    let mut indexes = [0; 256];
    // The entries before this one are pseudo fields.
    let mut at = 14;
    while at < FIELDS.len() {
        let slot = hash(FIELDS[at].0.as_bytes());
        assert!(indexes[slot] == 0, "two names have the same hash");
        indexes[slot] = at as u8 + 1;
        at += 1;
    }
    indexes
}

/// Hashes a name, ignoring case. The factors were chosen so that no two names collide.
pub(crate) const fn hash(name: &[u8]) -> usize {
    let length = name.len();
    if length == 0 {
        return 0;
    }
    let first = name[0];
    let middle = name[length / 2];
    let last = name[length - 1];
    let ends = ((first | 0x20) as usize + (middle | 0x20) as usize) * 18;
    (length * 109 + ends + (last | 0x20) as usize * 91) & 0xff
}

/// Returns the index of an ordinary field name, ignoring case.
#[inline]
pub(super) fn find_name_index(name: &[u8]) -> Option<u8> {
    let index = INDEXES[hash(name)];
    let known = FIELDS[usize::from(index).checked_sub(1)?].0;
    known.as_bytes().eq_ignore_ascii_case(name).then_some(index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_found_by_its_index() {
        for (at, (name, _)) in FIELDS.iter().enumerate().skip(14) {
            let index = Some(at as u8 + 1);
            assert_eq!(find_name_index(name.as_bytes()), index, "{name}");
            assert_eq!(find_name_index(name.to_uppercase().as_bytes()), index);
        }
        for name in ["", "x", "x-request-id", ":path", "cookies"] {
            assert_eq!(find_name_index(name.as_bytes()), None, "{name}");
        }
    }
}
