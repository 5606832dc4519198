//! Controls of the GNU C library's allocator. With another C library they do nothing.

/// Makes every allocation of 8 MiB or more a mapping of its own, whose pages cost nothing until they are used.
///
/// By default, glibc raises this threshold when such a block is freed, and then serves the next one from the heap: `calloc`
/// writes all of it, and `free` keeps it resident. Call this before any thread is started.
pub fn map_large_allocations() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: mallopt takes no pointers, and changes only where later allocations are placed.
        unsafe { libc::mallopt(parameter, 8 << 20) };
    }
}

/// Returns the free pages of the heap to the kernel. Other threads cannot allocate meanwhile.
pub fn release_free_memory() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim takes no pointers, locks the arenas and affects only free memory.
    unsafe {
        libc::malloc_trim(0);
    }
}
