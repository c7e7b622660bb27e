//! The system calls that map, unmap and advise on pages of virtual memory.
//!
//! The kernel clears a page when it is first touched. For a huge page in a virtual machine, that
//! can take milliseconds, in the middle of a client's write. So a background thread of this module
//! touches the next huge page in advance.

use parking_lot::{Condvar, Mutex};
use std::ptr::{NonNull, null_mut, without_provenance_mut};
use std::sync::Once;
use std::thread;

/// The smallest size of an ordinary page. Some systems have larger ones.
pub(super) const PAGE: usize = 4096;

/// Size of a huge page. On the few platforms with larger ones, the heap gets ordinary pages.
pub(super) const HUGE_PAGE: usize = 2 * 1024 * 1024;

/// Address of the huge page to touch next. Locked while the page is touched, so that it stays
/// mapped.
static NEXT_PAGE: Mutex<Option<usize>> = Mutex::new(None);

/// Notified when there is a page to touch.
static PAGE_REQUESTED: Condvar = Condvar::new();

/// Asks the background thread to touch the huge page at this address. Starts that thread on the
/// first call.
pub(super) fn touch_ahead(page: usize) {
    static STARTED: Once = Once::new();
    // If the thread cannot be started, allocations work, but may have to wait for the system.
    STARTED.call_once(|| _ = thread::Builder::new().name("tombolo-pages".to_owned()).spawn(touch));
    *NEXT_PAGE.lock() = Some(page);
    PAGE_REQUESTED.notify_one();
}

fn touch() {
    let mut ahead = NEXT_PAGE.lock();
    loop {
        if let Some(page) = ahead.take() {
            // SAFETY: The advice changes no content. A kernel that does not know it (before Linux
            // 5.14) returns an error, and the page is touched at its first use.
            unsafe {
                libc::madvise(without_provenance_mut(page), HUGE_PAGE, libc::MADV_POPULATE_WRITE)
            };
        }
        PAGE_REQUESTED.wait(&mut ahead);
    }
}

/// Maps new zeroed memory, which takes physical memory only once it is touched. Returns `None` if
/// the system refuses.
pub(super) fn map(size: usize) -> Option<NonNull<u8>> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    // SAFETY: A new anonymous mapping does not affect existing memory.
    let start = unsafe { libc::mmap(null_mut(), size, access, kind, -1, 0) };
    NonNull::new(start.cast()).filter(|_| start != libc::MAP_FAILED)
}

/// Maps new memory of huge pages, as [`map`] does.
pub(super) fn map_huge(size: usize) -> Option<NonNull<u8>> {
    // Map one extra huge page for alignment, because a mapping can begin anywhere between two
    // boundaries.
    let start = map(size + HUGE_PAGE)?.as_ptr();
    let before = start.align_offset(HUGE_PAGE);
    let begin = start.wrapping_add(before);
    // SAFETY: Both ranges lie in the new mapping, and outside of the part that is returned.
    unsafe {
        unmap(start, before);
        unmap(begin.wrapping_add(size), HUGE_PAGE - before);
    }
    // SAFETY: The advice concerns pages of this mapping only. A system without huge pages refuses
    // it, and the memory consists of small pages.
    unsafe { libc::madvise(begin.cast(), size, libc::MADV_HUGEPAGE) };
    NonNull::new(begin)
}

/// Disables transparent huge pages for a mapping. Otherwise the kernel's background task builds a
/// huge page wherever a small page is in use, which would undo [`discard`] at about 100 MB a
/// minute.
pub(super) fn refuse_huge(start: *mut u8, size: usize) {
    // SAFETY: The advice changes no content.
    unsafe { libc::madvise(start.cast(), size, libc::MADV_NOHUGEPAGE) };
}

/// Splits the huge pages of a mapping from [`map_huge`] into ordinary pages. Call this before
/// [`discard`]. A discarded part of a huge page is not really freed: it stops counting as resident,
/// but a control group is still charged for it.
pub(super) fn split_huge(start: *mut u8, size: usize) {
    refuse_huge(start, size);
    for page in (0..size).step_by(HUGE_PAGE) {
        // SAFETY: The advice changes no content. To follow it for a part of a huge page, Linux
        // splits that page at once.
        unsafe { libc::madvise(start.wrapping_add(page).cast(), PAGE, libc::MADV_COLD) };
    }
}

/// Returns the physical memory of the pages that lie entirely within a block to the system. The
/// addresses stay mapped, and read as zeros afterwards.
///
/// # Safety
///
/// The `size` bytes at `block` must lie in a mapping from [`map`] or [`map_huge`]. The caller must
/// own them as if it were overwriting them: nothing may refer to them, or rely on their content.
pub(super) unsafe fn discard(block: *mut u8, size: usize) {
    // The kernel rounds the length up to its own page size, which is 16 or 64 KiB on some ARM
    // systems. With `PAGE`, the advice could then erase the blocks behind this block.
    let page = system_page_size();
    let before = block.align_offset(page);
    let pages = size.saturating_sub(before) / page * page;
    // SAFETY: These pages lie within the block, which the caller may overwrite.
    unsafe { libc::madvise(block.wrapping_add(before).cast(), pages, libc::MADV_DONTNEED) };
}

/// Returns the size of the system's ordinary pages. The C library knows it without a system call.
fn system_page_size() -> usize {
    // SAFETY: `sysconf` has no preconditions.
    let size = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(size).expect("Linux reports its page size")
}

/// Unmaps pages. Returns false if the system refuses.
///
/// # Safety
///
/// The `size` bytes at `start` must be entire pages of mappings from [`map`] or [`map_huge`], and
/// must never be accessed again.
pub(super) unsafe fn unmap(start: *mut u8, size: usize) -> bool {
    // SAFETY: The caller guarantees that nothing uses these pages any more.
    size == 0 || unsafe { libc::munmap(start.cast(), size) == 0 }
}

/// Unmaps a mapping from [`map_huge`], and cancels a request to touch one of its pages.
///
/// # Safety
///
/// `start` and `size` must describe one entire mapping from [`map_huge`], which must never be
/// accessed again.
pub(super) unsafe fn unmap_huge(start: *mut u8, size: usize) {
    NEXT_PAGE.lock().take_if(|page| (start.addr()..start.addr() + size).contains(page));
    // SAFETY: The caller guarantees that nothing uses the mapping any more.
    unsafe { unmap(start, size) };
}

/// Makes the system allocator return its free pages to the system. This concerns all memory of the
/// process except the tables' records, which have their own heap. It takes about a millisecond for
/// each 10 MB, during which other threads may have to wait for memory.
pub fn trim_elsewhere() {
    // glibc keeps free pages unless it is asked to trim.
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` has no preconditions.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Limits the system allocator to `arenas` heaps, and makes it use a separate mapping for each
/// block of `mapped_from` bytes or more. By default, glibc keeps up to 64 MiB of free pages for
/// each thread.
#[cfg_attr(not(target_env = "gnu"), expect(unused_variables))]
pub(super) fn tune_elsewhere(arenas: i32, mapped_from: i32) {
    #[cfg(target_env = "gnu")]
    // SAFETY: `mallopt` has no preconditions.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, arenas);
        libc::mallopt(libc::M_MMAP_THRESHOLD, mapped_from);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 * mapped_from);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{HUGE_PAGE, PAGE, map_huge, split_huge, touch_ahead, unmap_huge};
    use parking_lot::Mutex;
    use std::fs;
    use std::time::{Duration, Instant};

    pub(in crate::heap) const MIB: usize = 1024 * 1024;

    /// Held by tests that measure the memory of the process, because other tests would change it.
    pub(in crate::heap) static MEASURING: Mutex<()> = Mutex::new(());

    pub(in crate::heap) fn resident() -> usize {
        let pages = fs::read_to_string("/proc/self/statm").expect("Linux has it");
        let resident = pages.split(' ').nth(1).expect("the second number");
        resident.parse::<usize>().expect("a number") * 4096
    }

    /// The system's flags of the mapping that contains this address.
    pub(in crate::heap) fn flags(address: usize) -> String {
        property(address, "VmFlags:")
    }

    fn property(address: usize, name: &str) -> String {
        let maps = fs::read_to_string("/proc/self/smaps").expect("Linux has it");
        let mut within = false;
        for line in maps.lines() {
            let span = line.split(' ').next().and_then(|span| span.split_once('-'));
            let number = |text| usize::from_str_radix(text, 16).ok();
            if let Some((Some(start), Some(end))) = span.map(|(a, b)| (number(a), number(b))) {
                within = (start..end).contains(&address);
            }
            if within && line.starts_with(name) {
                return line.to_owned();
            }
        }
        panic!("no mapping has {address:x}");
    }

    #[test]
    fn no_huge_page_is_left_after_a_split() {
        let start = map_huge(4 * HUGE_PAGE).expect("the system has memory").as_ptr();
        // SAFETY: The pages are mapped.
        unsafe { start.write_bytes(7, 4 * HUGE_PAGE) };
        split_huge(start, 4 * HUGE_PAGE);
        assert!(property(start.addr(), "AnonHugePages:").ends_with(" 0 kB"));
        // SAFETY: This is the entire mapping, and its last use.
        unsafe { unmap_huge(start, 4 * HUGE_PAGE) };
    }

    #[test]
    fn a_page_is_touched_in_advance() {
        let page = map_huge(HUGE_PAGE).expect("the system has memory").as_ptr();
        let is_resident = || {
            let mut pages = [0; HUGE_PAGE / PAGE];
            // SAFETY: The page is mapped, and the array has a byte for each ordinary page in it.
            unsafe { libc::mincore(page.cast(), HUGE_PAGE, pages.as_mut_ptr()) };
            pages[0] & 1 == 1
        };
        assert!(!is_resident());
        let deadline = Instant::now() + Duration::from_secs(20);
        while !is_resident() {
            assert!(Instant::now() < deadline, "the page is not touched");
            // Request the page again, because other tests overwrite the request with their own
            // pages.
            touch_ahead(page.addr());
            std::thread::sleep(Duration::from_millis(1));
        }
        // SAFETY: This is the entire mapping, and its last use.
        unsafe { unmap_huge(page, HUGE_PAGE) };
    }
}
