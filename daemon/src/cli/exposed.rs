//! Warns of secrets on a node's command line, which stay in `ps` for as long as it runs.

/// Each flag that takes a secret, and what to use instead.
const SECRET_FLAGS: [(&str, &str); 6] = [
    ("--join", "--fleet-join-file or KVDB_FLEET_JOIN"),
    ("--fleet-join", "--fleet-join-file or KVDB_FLEET_JOIN"),
    ("--fleet-secret", "--fleet-secret-file or KVDB_FLEET_SECRET"),
    (
        "--p2p-network-key",
        "--p2p-network-key-file or KVDB_P2P_NETWORK_KEY",
    ),
    ("--p2p-proxy", "the configuration file or KVDB_P2P_PROXY"),
    (
        "--http-tokens",
        "the configuration file or KVDB_HTTP_TOKENS",
    ),
];

pub(super) fn secrets_in_flags() -> impl Iterator<Item = String> {
    // A proxy's URL is secret only with credentials.
    let has_credentials = std::env::args_os().any(|arg| arg.as_encoded_bytes().contains(&b'@'));
    std::env::args_os().filter_map(move |argument| {
        let argument = argument.to_string_lossy();
        let name = argument.split('=').next();
        let name = name.filter(|name| has_credentials || *name != "--p2p-proxy")?;
        let (flag, instead) = SECRET_FLAGS.iter().find(|(flag, _)| *flag == name)?;
        Some(format!(
            "other users can see the secret of {flag} in `ps`; use {instead}"
        ))
    })
}
