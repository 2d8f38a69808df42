//! Paths without their numbers and ids, so that `/users/17` and `/users/18` count as one.

use super::KEY_BYTES_MAX;

/// Returns the path of a target, with `*` for each number and id, cut at the length of `room`.
///
/// The path ends at its query, or at a parameter such as `;jsessionid=`. Slashes and dots divide it
/// into parts. A part with a digit is an id if it consists of 8 or more hexadecimal digits and
/// dashes, or has 20 or more characters: only letters and digits, or both capital and small
/// letters. In other parts, the numbers between dashes and underscores are replaced.
#[inline]
pub fn without_ids<'t>(target: &'t [u8], room: &'t mut [u8; KEY_BYTES_MAX]) -> &'t [u8] {
    let Some(first) = target
        .iter()
        .position(|byte| matches!(byte, b'0'..=b'9' | b'?' | b';'))
    else {
        return &target[..target.len().min(KEY_BYTES_MAX)];
    };
    let rest = &target[first..];
    let end = first + rest.iter().position(ends_path).unwrap_or(rest.len());
    if end == first {
        return &target[..end.min(KEY_BYTES_MAX)];
    }
    replace_ids(&target[..end], first, room)
}

/// Copies a path whose first digit is at `first`.
#[inline(never)]
fn replace_ids<'r>(path: &[u8], first: usize, room: &'r mut [u8; KEY_BYTES_MAX]) -> &'r [u8] {
    let mut key = KeyWriter { room, used: 0 };
    let plain = path[..first].iter().rposition(ends_part);
    let (plain, rest) = path.split_at(plain.map_or(0, |at| at + 1));
    key.put(plain);
    for part in rest.split_inclusive(ends_part) {
        let (text, end) = without_end(part, ends_part);
        if !text.iter().any(u8::is_ascii_digit) {
            key.put(part);
            continue;
        }
        if is_id(text) {
            key.put(b"*");
        } else {
            for word in text.split_inclusive(ends_word) {
                match without_end(word, ends_word) {
                    (digits @ [_, ..], end) if digits.iter().all(u8::is_ascii_digit) => {
                        key.put(b"*");
                        key.put(end);
                    }
                    _ => key.put(word),
                }
            }
        }
        key.put(end);
    }
    &key.room[..key.used]
}

/// A buffer for a key that drops the bytes that do not fit.
struct KeyWriter<'r> {
    room: &'r mut [u8; KEY_BYTES_MAX],
    used: usize,
}

impl KeyWriter<'_> {
    fn put(&mut self, bytes: &[u8]) {
        let count = bytes.len().min(KEY_BYTES_MAX - self.used);
        self.room[self.used..][..count].copy_from_slice(&bytes[..count]);
        self.used += count;
    }
}

fn ends_path(byte: &u8) -> bool {
    matches!(byte, b'?' | b';')
}

fn ends_part(byte: &u8) -> bool {
    matches!(byte, b'/' | b'.')
}

fn ends_word(byte: &u8) -> bool {
    matches!(byte, b'-' | b'_')
}

/// Splits the separator off the end of a string, if it has one.
fn without_end(text: &[u8], is_end: impl Fn(&u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.len() - usize::from(text.last().is_some_and(is_end)))
}

/// Reports whether a part with a digit is an id as a whole.
fn is_id(part: &[u8]) -> bool {
    let is_hex = part.len() >= 8
        && part
            .iter()
            .all(|byte| byte.is_ascii_hexdigit() || *byte == b'-');
    is_hex || (part.len() >= 20 && is_token(part))
}

/// Tells a long token from a title, which has dashes and letters of one case.
fn is_token(part: &[u8]) -> bool {
    part.iter().all(u8::is_ascii_alphanumeric)
        || (part.iter().any(u8::is_ascii_uppercase) && part.iter().any(u8::is_ascii_lowercase))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_ids_are_replaced_and_names_stay() {
        for (target, expected) in [
            ("/", "/"),
            ("", ""),
            ("/search?page=2", "/search"),
            ("/users/17/orders/4711?x=1/2", "/users/*/orders/*"),
            ("/api/v2/oauth2/token", "/api/v2/oauth2/token"),
            ("/f/550e8400-e29b-41d4-a716-446655440000/", "/f/*/"),
            ("/static/app.3fa9c2d1.js", "/static/app.*.js"),
            ("/img/12.jpg", "/img/*.jpg"),
            ("/blog/post-17_b-2", "/blog/post-*_b-*"),
            ("/orders/01ARZ3NDEKTSV4RRFFQ69G5FAV", "/orders/*"),
            ("/reset/cjld2cjxh0000qzrmn831i7rn", "/reset/*"),
            ("/cart;jsessionid=secret", "/cart"),
            ("/cart/7;jsessionid=s3cret?a", "/cart/*"),
            ("/s/dGhpcyBpcyBhIHRva2Vu0123", "/s/*"),
            (
                "/how-to-move-to-http2-in-a-day",
                "/how-to-move-to-http2-in-a-day",
            ),
            ("/deadbeef/1//--", "/deadbeef/*//--"),
        ] {
            let mut room = [0; KEY_BYTES_MAX];
            let path = without_ids(target.as_bytes(), &mut room);
            assert_eq!(String::from_utf8_lossy(path), expected, "{target}");
        }
    }

    #[test]
    fn long_paths_are_cut() {
        for part in ["/a", "/1"] {
            let (target, mut room) = (part.repeat(500), [0; KEY_BYTES_MAX]);
            assert_eq!(without_ids(target.as_bytes(), &mut room).len(), room.len());
        }
    }
}
