#!/usr/bin/env python3
"""A stand-in for the part of `kafka-topics.sh` that librdkafka's tests use."""

from argparse import ArgumentParser

from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewPartitions, NewTopic

parser = ArgumentParser(description=__doc__)
actions = parser.add_mutually_exclusive_group(required=True)
for action in ("--create", "--alter", "--delete"):
    actions.add_argument(action, action="store_true")
parser.add_argument("--bootstrap-server", required=True)
parser.add_argument("--topic", required=True)
parser.add_argument("--partitions", type=int, default=-1)
parser.add_argument("--replication-factor", type=int, default=-1)
parser.add_argument("--config", action="append", default=[])
args = parser.parse_args()

admin = AdminClient({"bootstrap.servers": args.bootstrap_server})
if args.create:
    config = dict(setting.split("=", 1) for setting in args.config)
    futures = admin.create_topics([NewTopic(args.topic, args.partitions, args.replication_factor, config=config)])
elif args.alter:
    futures = admin.create_partitions([NewPartitions(args.topic, args.partitions)])
else:
    futures = admin.delete_topics([args.topic])
futures[args.topic].result()
