//! A map of shared, reference-counted values. An entry is removed when its last handle is dropped.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Arc, MutexGuard};

use seams::sync::Mutex;

type RefCountedEntries<T> = HashMap<[u8; 32], (Arc<T>, usize)>;

#[derive(Debug, Default)]
pub(crate) struct RefCountedMap<T>(Mutex<RefCountedEntries<T>>);

/// A handle that keeps an entry of a [`RefCountedMap`] alive.
#[derive(Debug)]
pub(crate) struct EntryHandle<'a, T> {
    map: &'a RefCountedMap<T>,
    key: [u8; 32],
    value: Arc<T>,
}

impl<T: Default> RefCountedMap<T> {
    pub(crate) fn acquire(&self, key: [u8; 32]) -> EntryHandle<'_, T> {
        let mut values = self.lock_entries();
        let (value, handle_count) = values.entry(key).or_default();
        *handle_count += 1;
        EntryHandle { map: self, key, value: Arc::clone(value) }
    }
}

impl<T> RefCountedMap<T> {
    pub(crate) fn get_if_present(&self, key: &[u8; 32]) -> Option<Arc<T>> {
        self.lock_entries().get(key).map(|(value, _)| Arc::clone(value))
    }

    fn lock_entries(&self) -> MutexGuard<'_, RefCountedEntries<T>> {
        self.0.lock()
    }
}

impl<T> Deref for EntryHandle<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Drop for EntryHandle<'_, T> {
    fn drop(&mut self) {
        let mut values = self.map.lock_entries();
        match values.get_mut(&self.key) {
            Some((_, handle_count)) if *handle_count > 1 => *handle_count -= 1,
            Some(_) | None => drop(values.remove(&self.key)),
        }
    }
}
