//! `Debug` for handles that hold closures, streams or stored values, which cannot or should not be printed.

/// Implements `Debug` with only the listed fields, each given as `label: path.to.field`.
macro_rules! debug_fields {
    ($name:ident $(<$parameter:ident>)? { $($label:ident: $($field:ident).+),* }) => {
        impl$(<$parameter>)? std::fmt::Debug for $name$(<$parameter>)? {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name))$(.field(stringify!($label), &self.$($field).+))*.finish_non_exhaustive()
            }
        }
    };
}
