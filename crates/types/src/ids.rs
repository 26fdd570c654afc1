//! Typed IDs. The scheduler allocates IDs and never reuses them. On the wire, 0 means "none".

use std::fmt;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl $name {
            /// Returns true if the ID is 0, which means "none" on the wire.
            pub fn is_none(self) -> bool {
                self.0 == 0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl From<u64> for $name {
            fn from(id: u64) -> $name {
                $name(id)
            }
        }
    };
}

id! {
    /// A cluster ID, generated when the cluster first starts. Every request to the scheduler
    /// includes this ID.
    ClusterId
}
id! {
    /// The ID of a store, i.e. a storage server with its own data directory.
    StoreId
}
id! {
    /// The ID of a region, i.e. a contiguous key range.
    RegionId
}
id! {
    /// The ID of a peer, i.e. one region's replica on one store.
    PeerId
}
