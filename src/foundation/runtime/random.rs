#![allow(unsafe_code)]
//! Random bytes for secrets. The system call also works in a root directory without /dev.

use std::io;

/// Returns random bytes from the kernel.
///
/// # Errors
/// If the system call is forbidden, or interrupted before the kernel has collected any entropy.
pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    const { assert!(N <= 256, "the kernel may shorten longer reads") };
    let mut bytes = [0; N];
    // SAFETY: the kernel writes at most `N` bytes, which is the size of the array.
    if unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), N, 0) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draws_differ() {
        assert_ne!(bytes::<32>().unwrap(), bytes::<32>().unwrap());
    }
}
