//! Host firewalls beside the data plane.
