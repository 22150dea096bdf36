//! A list that grows in fixed-size segments. Existing elements never move, so growth never copies them.

/// The number of elements in each segment.
const SEGMENT_LENGTH: usize = 4_096;

/// An append-only list, stored in fixed-size segments.
#[derive(Debug, Clone)]
pub(crate) struct SegmentedVec<T> {
    /// The segments that store the elements. Every segment except the last contains exactly `SEGMENT_LENGTH` elements.
    segments: Vec<Vec<T>>,
}

impl<T> Default for SegmentedVec<T> {
    fn default() -> Self {
        Self { segments: Vec::new() }
    }
}

impl<T> SegmentedVec<T> {
    pub(crate) fn len(&self) -> usize {
        let last_segment_length = self.segments.last().map_or(SEGMENT_LENGTH, Vec::len);
        self.segments
            .len()
            .saturating_mul(SEGMENT_LENGTH)
            .saturating_add(last_segment_length)
            .saturating_sub(SEGMENT_LENGTH)
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        self.segments.get(index / SEGMENT_LENGTH)?.get(index % SEGMENT_LENGTH)
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        self.segments.get_mut(index / SEGMENT_LENGTH)?.get_mut(index % SEGMENT_LENGTH)
    }

    pub(crate) fn push(&mut self, element: T) {
        match self.segments.last_mut() {
            Some(segment) if segment.len() < SEGMENT_LENGTH => segment.push(element),
            Some(_) | None => {
                let mut segment = Vec::with_capacity(SEGMENT_LENGTH);
                segment.push(element);
                self.segments.push(segment);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.segments.iter().flatten()
    }

    /// Iterates over the elements whose indexes are in `range`, stopping early at the end of the list.
    pub(crate) fn range(&self, range: std::ops::Range<usize>) -> impl Iterator<Item = &T> {
        range.map_while(|index| self.get(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_found_across_segments() {
        let mut list = SegmentedVec::default();
        assert_eq!((list.len(), list.get(0)), (0, None));
        let count = SEGMENT_LENGTH * 2 + 3;
        (0..count).for_each(|element| list.push(element));
        assert_eq!(list.len(), count);
        assert!(list.iter().copied().eq(0..count));
        assert!(list.range(SEGMENT_LENGTH - 2..SEGMENT_LENGTH + 2).copied().eq(SEGMENT_LENGTH - 2..SEGMENT_LENGTH + 2));
        assert!(list.range(count - 1..count + 5).copied().eq(count - 1..count));
        *list.get_mut(SEGMENT_LENGTH).expect("it is there") = 7;
        assert_eq!((list.get(SEGMENT_LENGTH), list.get(count)), (Some(&7), None));
    }
}
