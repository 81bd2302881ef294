//! The choice of ingress hook, and programs of other products on the same interface.
