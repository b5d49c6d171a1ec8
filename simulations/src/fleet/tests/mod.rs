//! Fleet cases that control a simulated world step by step, with every checker enabled.

mod agreement;
mod callers;
mod confirmation;
mod databases;
mod deciders;
mod disk_loss;
mod disk_space;
mod formation;
mod growth;
mod handoff;
mod harness;
mod impairments;
mod interceptor;
mod labels;
mod large;
mod local_copies;
mod membership;
mod merged_proposals;
mod operator;
mod partitions;
mod pauses;
mod placement;
mod protocol;
mod races;
mod random_faults;
mod reads;
mod recovery;
mod replacement;
mod replicas;
mod round_trips;
mod sequencing;
mod shops;
mod tills;
mod voters;

pub(crate) use interceptor::Interceptor;
