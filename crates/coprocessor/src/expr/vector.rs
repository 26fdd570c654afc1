//! Vectors, which hold the intermediate results of expression evaluation.

use std::borrow::Cow;

use crate::batch::Positions;
use crate::column::{Column, Values};

/// One value per active row, all of the same kind. Borrows from the source column where possible.
#[derive(Clone, Debug)]
pub(crate) enum Vector<'a> {
    Int(Items<'a, i64>),
    Real(Items<'a, f64>),
    Bytes(Items<'a, Cow<'a, [u8]>>),
}

/// A typed vector of nullable values.
#[derive(Clone, Debug)]
pub(crate) struct Items<'a, T: Clone> {
    /// The values. NULL rows hold a placeholder.
    pub(crate) values: Cow<'a, [T]>,
    /// The NULL flag of each row. Rows past the end of the slice are not NULL, so the slice is
    /// usually empty.
    pub(crate) nulls: Cow<'a, [bool]>,
}

/// Evaluates `$body` on the items of a vector of any kind.
macro_rules! for_items {
    ($vector:expr, $items:ident => $body:expr) => {
        match $vector {
            Vector::Int($items) => $body,
            Vector::Real($items) => $body,
            Vector::Bytes($items) => $body,
        }
    };
}

/// Maps the items of a vector with `$body`, preserving the vector's kind.
macro_rules! map_items {
    ($vector:expr, $items:ident => $body:expr) => {
        match $vector {
            Vector::Int($items) => Vector::Int($body),
            Vector::Real($items) => Vector::Real($body),
            Vector::Bytes($items) => Vector::Bytes($body),
        }
    };
}

impl<'a, T: Clone> Items<'a, T> {
    /// Creates a vector without NULLs.
    pub(crate) fn of(values: Vec<T>) -> Items<'a, T> {
        Items { values: Cow::Owned(values), nulls: Cow::Borrowed(&[]) }
    }

    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    #[inline]
    pub(crate) fn is_null(&self, at: usize) -> bool {
        self.nulls.get(at).is_some_and(|is_null| *is_null)
    }

    /// Returns the value at index `at`, or `None` if it is NULL.
    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        if self.is_null(at) { None } else { Some(&self.values[at]) }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Option<&T>> {
        (0..self.len()).map(|at| self.get(at))
    }
}

impl<'a, T: Clone + Default> Items<'a, T> {
    pub(crate) fn collect(items: impl Iterator<Item = Option<T>>) -> Items<'a, T> {
        let (mut values, mut nulls) = (Vec::with_capacity(items.size_hint().0), Vec::new());
        for item in items {
            if item.is_none() {
                nulls.resize(values.len(), false);
                nulls.push(true);
            }
            values.push(item.unwrap_or_default());
        }
        Items { values: Cow::Owned(values), nulls: Cow::Owned(nulls) }
    }

    /// Scatters the values to `positions` in a new vector of length `len`. The other entries are
    /// placeholders.
    fn scatter(self, positions: &[u32], len: usize) -> Items<'a, T> {
        let mut values = vec![T::default(); len];
        let mut nulls = Vec::new();
        for (at, (value, &position)) in self.values.iter().zip(positions).enumerate() {
            values[position as usize] = value.clone();
            if self.is_null(at) {
                nulls.resize(position as usize, false);
                nulls.push(true);
            }
        }
        Items { values: Cow::Owned(values), nulls: Cow::Owned(nulls) }
    }
}

impl<'a> Vector<'a> {
    /// Gathers the values of a column at `positions`.
    pub(crate) fn of_column(column: &'a Column, positions: &Positions<'_>) -> Vector<'a> {
        match column.values() {
            Values::Int(values) => Vector::Int(items(values, column.nulls(), positions)),
            Values::Real(values) => Vector::Real(items(values, column.nulls(), positions)),
            Values::Bytes(values) => Vector::Bytes(Items {
                values: positions
                    .iter()
                    .map(|position| Cow::Borrowed(values.get(position)))
                    .collect(),
                nulls: nulls(column.nulls(), positions),
            }),
        }
    }

    pub(crate) fn len(&self) -> usize {
        for_items!(self, items => items.len())
    }

    #[inline]
    pub(crate) fn is_null(&self, at: usize) -> bool {
        for_items!(self, items => items.is_null(at))
    }

    /// Returns the NULL flag of each row. Rows past the end of the slice are not NULL.
    pub(crate) fn nulls(&self) -> &[bool] {
        for_items!(self, items => &items.nulls)
    }

    /// Scatters the values to `positions` in a new vector of length `len`. The other entries are
    /// placeholders.
    pub(crate) fn scatter(self, positions: &[u32], len: usize) -> Vector<'a> {
        map_items!(self, items => items.scatter(positions, len))
    }

    /// Unwraps an integer vector. Panics on any other kind.
    pub(crate) fn into_ints(self) -> Items<'a, i64> {
        match self {
            Vector::Int(items) => items,
            other => unreachable!("expected an integer vector, got {other:?}"),
        }
    }
}

fn items<'a, T: Copy>(
    values: &'a [T],
    null: &'a [bool],
    positions: &Positions<'_>,
) -> Items<'a, T> {
    let values = match positions {
        Positions::All(_) => Cow::Borrowed(values),
        Positions::Subset(positions) => {
            positions.iter().map(|&position| values[position as usize]).collect()
        }
    };
    Items { values, nulls: nulls(null, positions) }
}

fn nulls<'a>(nulls: &'a [bool], positions: &Positions<'_>) -> Cow<'a, [bool]> {
    match positions {
        Positions::Subset(positions) if !nulls.is_empty() => positions
            .iter()
            .map(|&position| nulls.get(position as usize).is_some_and(|is_null| *is_null))
            .collect(),
        _ => Cow::Borrowed(nulls),
    }
}
