//! Keyspace states and default key modes. Clients apply them, but stores do not.

/// The entry in a keyspace's config with the kind of key that requests use unless they name one.
/// Its value is a [`KeyMode::short_name`](crate::KeyMode::short_name). A keyspace without the entry
/// comes from TiKV or from an earlier release, and defaults to raw keys.
pub const DEFAULT_KEY_MODE: &str = "default_key_mode";

/// The lifecycle state of a keyspace. A keyspace moves through the states in order, except that a
/// disabled keyspace can be enabled again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum KeyspaceState {
    /// Clients may use the keyspace.
    #[default]
    Enabled,
    /// Clients may not use the keyspace until it is enabled again.
    Disabled,
    /// Clients may never use the keyspace again.
    Archived,
    /// The keyspace's data was removed.
    Tombstone,
}

impl KeyspaceState {
    /// All states, in order.
    pub const ALL: [KeyspaceState; 4] = [
        KeyspaceState::Enabled,
        KeyspaceState::Disabled,
        KeyspaceState::Archived,
        KeyspaceState::Tombstone,
    ];

    /// Returns the state's protobuf enum value.
    pub fn to_byte(self) -> u8 {
        self as u8
    }

    /// Returns the state with this protobuf enum value, if any.
    pub fn from_byte(byte: u8) -> Option<KeyspaceState> {
        KeyspaceState::ALL.get(usize::from(byte)).copied()
    }

    /// Returns PD's name for the state.
    pub fn name(self) -> &'static str {
        match self {
            KeyspaceState::Enabled => "ENABLED",
            KeyspaceState::Disabled => "DISABLED",
            KeyspaceState::Archived => "ARCHIVED",
            KeyspaceState::Tombstone => "TOMBSTONE",
        }
    }

    /// Parses a state name, ignoring case.
    pub fn parse(name: &str) -> Option<KeyspaceState> {
        KeyspaceState::ALL.into_iter().find(|state| state.name().eq_ignore_ascii_case(name))
    }

    /// Returns true if a keyspace may change from this state to `next`.
    pub fn may_become(self, next: KeyspaceState) -> bool {
        use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
        let steps = [(Enabled, Disabled), (Disabled, Enabled), (Disabled, Archived)];
        self == next || steps.contains(&(self, next)) || (self, next) == (Archived, Tombstone)
    }
}
