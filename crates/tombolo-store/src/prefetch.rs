//! Prefetching of memory.
//!
//! This needs `unsafe`, because a prefetch is a processor instruction that safe Rust does not
//! offer. `docs/internals/performance.md` shows what it gains.

#![allow(unsafe_code, reason = "see above; it reads and writes nothing")]

/// Size of a cache line.
pub(crate) const CACHE_LINE: usize = 64;

/// Starts to load the cache line at this address, and does not wait for it. The address need not be
/// valid: the processor ignores a prefetch of unmapped memory.
#[inline]
pub(crate) fn prefetch_line<T>(at: *const T) {
    #[cfg(target_arch = "x86_64")]
    {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: A prefetch is a hint without any effect that a program can observe.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(at.cast()) };
    }
    // Miri cannot run assembly.
    #[cfg(all(target_arch = "aarch64", not(miri)))]
    // SAFETY: A prefetch is a hint without any effect that a program can observe.
    unsafe {
        core::arch::asm!(
            "prfm pldl1keep, [{at}]",
            at = in(reg) at,
            options(nostack, preserves_flags, readonly),
        );
    }
    #[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", not(miri)))))]
    let _ = at;
}
