#![allow(unsafe_code)]
//! Counts the memory allocated by the C library, and returns unused pages to the kernel.
//!
//! Reading a large configuration and compiling it allocates and frees a lot; the allocator keeps
//! the free pages unless asked to return them. With 10,000 backends and 100,000 rules, 140 of 320
//! MiB were free pages.

/// Returns the bytes allocated and not freed, in all threads.
#[must_use]
pub fn in_use_bytes() -> usize {
    // SAFETY: the function takes nothing and returns numbers; the allocator locks its own data.
    let info = unsafe { libc::mallinfo2() };
    info.uordblks + info.hblkhd
}

/// Returns free pages to the kernel. That takes milliseconds with locks of the allocator held, so
/// it is called in quiet moments, and by a worker only when memory is about to run out.
pub fn trim() {
    // SAFETY: the function only releases pages that hold no allocation.
    unsafe { libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_memory_is_counted_and_survives_a_trim() {
        let before = in_use_bytes();
        let held = vec![7_u8; 256 << 20];
        assert!(in_use_bytes() >= before.saturating_sub(128 << 20) + held.len());
        trim();
        assert!(held.iter().all(|byte| *byte == 7));
    }
}
