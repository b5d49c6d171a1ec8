//! The `--partitions` view of `status` and `placement`.

use kvdb::DatabaseName;

use super::failure::Failure;
use super::names::Names;
use super::output::{is_terminal, note, or, print, print_json, print_lines};
use super::server_flags::ShowArgs;
use super::table::{Count, Table};

pub(super) fn show(name: &DatabaseName, args: &ShowArgs) -> Result<(), Failure> {
    let all = args.server.client()?.database(name).partitions()?;
    if args.json {
        return print_json(&all);
    }
    let count = all.partitions.len();
    let depth = or(all.partition_depth, "-");
    let skew = or(all.skew, "-");
    print(format!(
        "database {name} partitions={count} depth={depth} skew={skew}"
    ))?;
    for part in &all.partitions {
        if let Some(cause) = &part.unavailable {
            note(format!("{} is unavailable: {cause}", part.name));
        }
    }
    if !is_terminal() {
        return print_lines(all.partitions.iter().map(|partition| {
            let keys = or(partition.keys, "-");
            let bytes = or(partition.disk_bytes, "-");
            let at = partition.locations.join(",");
            format!(
                "partition {} keys={keys} disk_bytes={bytes} at={at}",
                partition.name
            )
        }));
    }
    let mut table = Table::new(["PARTITION", ">KEYS", ">BYTES", "LOCATION"]);
    let names = Names::fetch(&args.server);
    for partition in &all.partitions {
        let at = names.replace(&partition.locations.join(", "));
        table.row([
            &partition.name,
            &or(partition.keys.map(Count), "-"),
            &or(partition.disk_bytes.map(Count), "-"),
            &at,
        ])?;
    }
    table.flush()
}
