//! Standalone peers with default settings in homes behind NAT. Also needs nftables, curl and miniupnpd.

mod guide;
mod lan;
mod machine;
mod nat;
mod relay;
mod roaming;
mod topology;
mod users;
