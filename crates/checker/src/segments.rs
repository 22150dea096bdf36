//! A list that grows in fixed-size segments. Existing elements never move, so growth never copies them.

/// The number of elements in each segment.
const SEGMENT_LENGTH: usize = 4_096;

/// An append-only list, stored in fixed-size segments.
#[derive(Debug, Clone)]
pub(crate) struct SegmentedVec<T> {
    /// Every segment except the last is full.
    pieces: Vec<Vec<T>>,
}

impl<T> Default for SegmentedVec<T> {
    fn default() -> Self {
        Self { pieces: Vec::new() }
    }
}

impl<T> SegmentedVec<T> {
    pub(crate) fn len(&self) -> usize {
        let last = self.pieces.last().map_or(SEGMENT_LENGTH, Vec::len);
        self.pieces.len().saturating_mul(SEGMENT_LENGTH).saturating_add(last).saturating_sub(SEGMENT_LENGTH)
    }

    pub(crate) fn get(&self, place: usize) -> Option<&T> {
        self.pieces.get(place / SEGMENT_LENGTH)?.get(place % SEGMENT_LENGTH)
    }

    pub(crate) fn get_mut(&mut self, place: usize) -> Option<&mut T> {
        self.pieces.get_mut(place / SEGMENT_LENGTH)?.get_mut(place % SEGMENT_LENGTH)
    }

    pub(crate) fn push(&mut self, element: T) {
        match self.pieces.last_mut() {
            Some(piece) if piece.len() < SEGMENT_LENGTH => piece.push(element),
            Some(_) | None => {
                let mut piece = Vec::with_capacity(SEGMENT_LENGTH);
                piece.push(element);
                self.pieces.push(piece);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.pieces.iter().flatten()
    }

    /// The elements of a range, up to the end of the list.
    pub(crate) fn range(&self, range: std::ops::Range<usize>) -> impl Iterator<Item = &T> {
        range.map_while(|place| self.get(place))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_found_across_pieces() {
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
