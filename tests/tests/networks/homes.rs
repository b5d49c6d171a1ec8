//! Standalone peers with default settings in homes behind NAT. Also needs nftables, curl, miniupnpd, dnsmasq, tinyproxy and Avahi.

mod guide;
mod lan;
mod machine;
mod mdns;
mod names;
mod nat;
mod outages;
mod proxy;
mod relay;
mod roaming;
mod topology;
mod upnp;
mod users;
