//! Values whose types the optional features define, so that the core carries them without naming them.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

/// One value of each type. An absent value stands for the type's default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureData(BTreeMap<TypeId, Arc<dyn FeatureValue>>);

pub trait FeatureValue: Any + Debug + Send + Sync {
    fn equals(&self, other: &dyn Any) -> bool;
}

impl<T: Any + Debug + Eq + Send + Sync> FeatureValue for T {
    fn equals(&self, other: &dyn Any) -> bool {
        other.downcast_ref() == Some(self)
    }
}

impl PartialEq for dyn FeatureValue {
    fn eq(&self, other: &Self) -> bool {
        self.equals(other)
    }
}

impl Eq for dyn FeatureValue {}

impl FeatureData {
    pub fn get<T: FeatureValue>(&self) -> Option<&T> {
        let value: &dyn Any = &**self.0.get(&TypeId::of::<T>())?;
        value.downcast_ref()
    }

    /// Stores `value` as the one value of its type, and returns whether that has changed anything. A default value is
    /// represented by the absence of an entry.
    pub fn set<T: FeatureValue + Default + Eq>(&mut self, value: T) -> bool {
        let entry = if value == T::default() { None } else { Some(value) };
        if self.get::<T>() == entry.as_ref() {
            return false;
        }

        let Self(values_by_type) = self;
        match entry {
            Some(value) => values_by_type.insert(TypeId::of::<T>(), Arc::new(value)),
            None => values_by_type.remove(&TypeId::of::<T>()),
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_kept_by_type_and_compared_by_content() {
        let mut one = FeatureData::default();
        let mut other = FeatureData::default();
        assert!(one.set(1_u8) && one.set(2_u16) && !one.set(1_u8));
        assert_eq!(
            (one.get::<u8>(), one.get::<u16>(), one.get::<u32>()),
            (Some(&1), Some(&2), None)
        );
        assert!(other.set(3_u8) && one.set(0_u16));
        assert_ne!(one, other);
        assert!(other.set(1_u8));
        assert_eq!(one, other);
    }
}
