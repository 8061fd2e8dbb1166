//! Forges saved states by replacing leaves of a valid one.

use arbitrary::{Result, Unstructured};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

/// Replaces up to four leaves of `state`; `None` if the result does not deserialize.
pub(crate) fn hostile<S>(u: &mut Unstructured<'_>, state: &S) -> Result<Option<S>>
where
    S: Serialize + DeserializeOwned,
{
    let mut value = serde_json::to_value(state).expect("a state is plain data");
    for _ in 0..u.int_in_range(0..=4)? {
        let mut leaves = Vec::new();
        collect_leaves(&mut value, &mut leaves);
        let chosen = u.choose_index(leaves.len().max(1))?;
        if let Some(leaf) = leaves.get_mut(chosen) {
            replace(u, leaf)?;
        }
    }
    Ok(serde_json::from_value(value).ok())
}

/// Applies [`hostile`] to one field of a state. Keeps the field if the result does not deserialize.
pub(crate) fn forge_field<S>(u: &mut Unstructured<'_>, field: &mut S) -> Result<()>
where
    S: Serialize + DeserializeOwned,
{
    if let Some(forged) = hostile(u, field)? {
        *field = forged;
    }
    Ok(())
}

fn collect_leaves<'a>(value: &'a mut Value, leaves: &mut Vec<&'a mut Value>) {
    if value.as_array().is_some_and(Vec::is_empty) {
        return leaves.push(value);
    }
    match value {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| collect_leaves(item, leaves)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| collect_leaves(field, leaves)),
        _ => leaves.push(value),
    }
}

fn replace(u: &mut Unstructured<'_>, leaf: &mut Value) -> Result<()> {
    *leaf = match leaf {
        Value::Bool(set) => Value::Bool(!*set),
        Value::Array(_) => Value::Array(vec![Value::from(u.arbitrary::<u8>()?)]),
        Value::String(_) => return Ok(()),
        _ => match u.int_in_range(0..=4)? {
            0 => Value::Null,
            1 => Value::from(u.arbitrary::<u8>()?),
            2 => Value::from(u.arbitrary::<u32>()?),
            3 => Value::from(u.arbitrary::<u64>()?),
            _ => Value::from(u.arbitrary::<i64>()?),
        },
    };
    Ok(())
}
