//! Transactions on a replica with a simulated disk.
