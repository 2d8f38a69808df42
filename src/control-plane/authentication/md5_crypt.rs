//! MD5-crypt: `$apr1$`, which htpasswd writes by default, and `$1$`, which differs only in that
//! prefix. It is weak, and accepted so that the files of existing sites keep working.

use md5::{Digest as _, Md5};
use subtle::ConstantTimeEq as _;

const ROUNDS: usize = 1000;

const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The positions of the bytes that are encoded together, the most significant first.
const GROUPS: [&[usize]; 6] = [
    &[0, 6, 12],
    &[1, 7, 13],
    &[2, 8, 14],
    &[3, 9, 15],
    &[4, 10, 5],
    &[11],
];

/// Reports whether `hash`, of the form `$ID$SALT$DIGEST`, is that of the password.
pub(super) fn verify(password: &[u8], hash: &str) -> bool {
    let Some((settings, expected)) = hash.rsplit_once('$') else {
        return false;
    };
    let (prefix, salt) = settings.split_at(settings.rfind('$').map_or(0, |at| at + 1));
    let digest = digest(password, prefix.as_bytes(), salt.as_bytes());
    encode(&digest).ct_eq(expected.as_bytes()).into()
}

fn digest(password: &[u8], prefix: &[u8], salt: &[u8]) -> [u8; 16] {
    let filler = Md5::digest([password, salt, password].concat());
    let mut input = [password, prefix, salt].concat();
    input.extend(filler.iter().cycle().take(password.len()));
    let mut length = password.len();
    while length > 0 {
        input.push(if length % 2 == 1 { 0 } else { password[0] });
        length /= 2;
    }
    (0..ROUNDS).fold(Md5::digest(input).into(), |last, round| {
        let (first, end) = match round % 2 {
            0 => (&last[..], password),
            _ => (password, &last[..]),
        };
        let mut md5 = Md5::new_with_prefix(first);
        if round % 3 != 0 {
            md5.update(salt);
        }
        if round % 7 != 0 {
            md5.update(password);
        }
        md5.chain_update(end).finalize().into()
    })
}

/// Writes six bits in each digit, the least significant of a group first.
fn encode(digest: &[u8; 16]) -> Vec<u8> {
    let digits = GROUPS.into_iter().flat_map(|group| {
        let bytes = group.iter().map(|at| usize::from(digest[*at]));
        let bits = bytes.fold(0, |bits, byte| bits << 8 | byte);
        (0..=group.len()).map(move |digit| DIGITS[(bits >> (6 * digit)) % 64])
    });
    digits.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes are from `openssl passwd -apr1`.
    #[test]
    fn passwords_of_any_length_match_only_their_own_hash() {
        for (length, hash) in [
            (0, "$apr1$a$lsAcX0kKaMIVmrCtUuk5b0"),
            (1, "$apr1$12345678$zbBEMgfXu4mAHPrplrtNt."),
            (16, "$apr1$Zz./$k71mcBZxg0H/iLxnVmdAo/"),
            (17, "$apr1$saltsalt$lDPsZjB/hKZ4rr8./gpQn."),
            (100, "$apr1$saltsalt$t8Bg6KAOIAvN1C1bTuHzZ0"),
        ] {
            assert!(verify(&vec![b'x'; length], hash), "{hash}");
            assert!(!verify(&vec![b'x'; length + 1], hash), "{hash}");
            assert!(!verify(&vec![b'x'; length], &hash[..hash.len() - 1]));
        }
        assert!(!verify(b"", "$apr1$") && !verify(b"", ""));
    }
}
