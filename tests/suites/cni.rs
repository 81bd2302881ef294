//! Services beside network plugins and service proxies.
