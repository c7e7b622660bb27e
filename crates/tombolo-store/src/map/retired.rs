//! The items and slot arrays that the writer has removed, and that readers may still be using.
//!
//! Such pointers are *retired*. A reader is *pinned* while it may follow the map's pointers. To
//! *flush* retired pointers is to hand them to the collector for freeing.
//!
//! The collector (`seize`) frees a pointer once no reader can hold it. Asking the collector costs a
//! system call that interrupts the other processors, so pointers are passed to it in batches.
//!
//! The collector's own batches are not enough for that, for two reasons:
//!
//! - They count pointers and not bytes. One pointer may own the pages of a large collection, so a
//!   batch that is far from full can hold gigabytes.
//! - They belong to a thread, and only that thread can flush them. But any thread may be the
//!   writer. For example, a thread for long commands trims a stream and then sleeps. No later write
//!   on another thread would free the trimmed entries.
//!
//! So the writer collects the pointers itself, in a [`RetiredList`] that moves from thread to
//! thread with the writer. The list is flushed when it has [`BATCH_LENGTH`] pointers or
//! [`MAX_BYTES`] bytes, and whenever the owner of the map asks for it.
//!
//! Invariant: the list is below both limits, and the collector has no pointer that waits for
//! anything but a pinned reader. The exception is a flush at which more than [`BATCH_LENGTH`]
//! threads are pinned. Its pointers wait for the next flush on the same thread.

use super::MapItem;
use super::array::SlotArray;
use crate::sync::{BATCH_LENGTH, Collector, flush_thread};
use std::ptr::{NonNull, dangling_mut};

/// Once the removed items in a [`RetiredList`] own this many bytes, they are passed to the
/// collector for freeing, however few they are.
const MAX_BYTES: usize = 512 << 10;

/// A pointer that the map has owned, and that new readers cannot find any more.
pub(super) enum Retired<T: MapItem> {
    /// The result of [`MapItem::into_raw`].
    Item(NonNull<T::Target>),
    /// The result of `Box::into_raw`. The array does not own the items in its slots.
    Array(NonNull<SlotArray<T::Target>>),
}

// SAFETY: The pointer owns an item or an array, and both may be dropped on any thread.
unsafe impl<T: MapItem> Send for Retired<T> {}

/// The pointers that the writer has removed from one map, and has not yet passed to the collector,
/// which frees them once no reader can use them.
pub(super) struct RetiredList<T: MapItem> {
    pointers: Vec<Retired<T>>,
    /// An upper estimate of the memory that dropping `pointers` frees.
    bytes: usize,
}

/// Creates the collector for a map that retires through a [`RetiredList`].
pub(super) fn new_collector() -> Collector {
    // With this batch size, the collector does not split one flush into two batches.
    Collector::new().batch_size(2 * BATCH_LENGTH)
}

impl<T: MapItem> RetiredList<T> {
    pub(super) fn new() -> RetiredList<T> {
        RetiredList { pointers: Vec::new(), bytes: 0 }
    }

    /// Adds a pointer that owns `bytes` of memory, and flushes the list if it is full then.
    ///
    /// # Safety
    ///
    /// The caller must own `pointer` and give it up. Only readers that are pinned in `collector`
    /// may still use it. Every call on this list must pass the same collector.
    #[inline]
    pub(super) unsafe fn push(&mut self, pointer: Retired<T>, bytes: usize, collector: &Collector) {
        self.pointers.push(pointer);
        self.bytes += bytes;
        if self.pointers.len() >= BATCH_LENGTH || self.bytes >= MAX_BYTES {
            // SAFETY: The caller passes the collector of this list.
            unsafe { self.flush(collector) };
        }
    }

    /// Frees all pointers: at once if no reader is pinned, and otherwise when the last of the
    /// pinned readers has finished.
    ///
    /// # Safety
    ///
    /// `collector` must be the one that was passed to [`RetiredList::push`].
    pub(super) unsafe fn flush(&mut self, collector: &Collector) {
        if self.pointers.is_empty() {
            return;
        }
        // `seize` needs one entry of a batch for each pinned thread, and silently postpones a batch
        // that has fewer entries. So pad a short batch with entries that free nothing.
        for _ in self.pointers.len()..BATCH_LENGTH {
            // SAFETY: The function does nothing with the pointer.
            unsafe { collector.retire(dangling_mut::<()>(), |_, _: &Collector| ()) };
        }
        for pointer in self.pointers.drain(..) {
            // SAFETY: The caller of `push` has given the pointer up, and it is converted back once.
            unsafe {
                match pointer {
                    Retired::Item(item) => {
                        collector.retire(item.as_ptr(), |item, _: &Collector| {
                            NonNull::new(item).into_iter().for_each(|item| drop(T::from_raw(item)));
                        })
                    }
                    Retired::Array(array) => {
                        collector
                            .retire(array.as_ptr(), |it, _: &Collector| drop(Box::from_raw(it)));
                    }
                }
            }
        }
        self.bytes = 0;
        flush_thread(collector);
    }
}
