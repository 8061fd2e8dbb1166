//! Why a saved state was rejected.

/// A field of a saved state has a value that the device can never have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{device} state: field {field} is out of range")]
pub struct InvalidState {
    /// The device to be restored.
    pub device: &'static str,
    /// The name of the field in the state structure.
    pub field: &'static str,
}

/// Returns `Ok` if `valid`, otherwise an error with the name of the field.
pub(crate) fn ensure_valid_field(
    valid: bool,
    device: &'static str,
    field: &'static str,
) -> Result<(), InvalidState> {
    if valid {
        Ok(())
    } else {
        Err(InvalidState { device, field })
    }
}
