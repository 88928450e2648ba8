//! Every version of every request, as far as the second implementation knows them.

use std::collections::BTreeSet;

use kafka_protocol::protocol::Request;

use super::*;

/// A client that remembers which APIs it has tried.
struct Tour {
    kafka: Kafka,
    listed: Vec<api_versions_response::ApiVersion>,
    tried: BTreeSet<i16>,
}

impl Tour {
    fn versions<R: Request>(&mut self) -> std::ops::RangeInclusive<i16> {
        let listed = self.listed.iter().find(|api| api.api_key == R::KEY).unwrap();
        self.tried.insert(R::KEY);
        listed.min_version.max(R::VERSIONS.min)..=listed.max_version
    }

    /// Sends a request in each version, and checks the responses.
    fn each<R: Request>(&mut self, request: impl Fn(i16) -> R, is_right: impl Fn(i16, &R::Response) -> bool)
    where
        R::Response: std::fmt::Debug,
    {
        for version in self.versions::<R>() {
            let response = self.kafka.call(version, &request(version));
            assert!(is_right(version, &response), "version {version}: {response:?}");
        }
    }

    fn records(&mut self) {
        self.each(|_| metadata_request("t"), |_, it| it.topics[0].partitions[0].leader_id == it.brokers[0].node_id);
        self.each(|_| DescribeClusterRequest::default(), |_, it| it.controller_id == it.brokers[0].broker_id);
        self.each(|_| InitProducerIdRequest::default().with_transactional_id(None), |_, it| it.producer_id.0 >= 0);
        self.each(
            |version| produce_request("t", batch(NO_PRODUCER, [version])),
            |version, it| it.responses[0].partition_responses[0].base_offset == i64::from(version) - 3,
        );
        let mut fetch = fetch_request("t", 8);
        fetch.topics[0].topic_id = self.kafka.call(12, &metadata_request("t")).topics[0].topic_id;
        self.each(|_| fetch.clone(), |_, it| records_of(it) == Ok(dense(8, [11])));
        self.each(|_| list_offsets_request("t", LATEST), |_, it| it.topics[0].partitions[0].offset == 9);
        for epoch in [-1, 0, i32::MAX] {
            let partition = offset_for_leader_epoch_request::OffsetForLeaderPartition::default();
            let topic = offset_for_leader_epoch_request::OffsetForLeaderTopic::default().with_topic(s("t"));
            let topic = topic.with_partitions(vec![partition.with_leader_epoch(epoch)]);
            self.each(
                |_| OffsetForLeaderEpochRequest::default().with_topics(vec![topic.clone()]),
                |_, it| {
                    it.topics[0].partitions.iter().map(|it| (it.leader_epoch, it.end_offset)).eq([(epoch.max(0), 9)])
                },
            );
        }
        let topic = describe_log_dirs_request::DescribableLogDirTopic::default().with_topic(s("t"));
        for topics in [None, Some(vec![topic.with_partitions(vec![0, 5])])] {
            self.each(
                |_| DescribeLogDirsRequest::default().with_topics(topics.clone()),
                |_, it| it.results[0].topics[0].partitions.iter().map(|partition| partition.partition_size).eq([11]),
            );
        }
        self.each(|_| delete_records_request("t", 1), |_, it| it.topics[0].partitions[0].low_watermark == 1);
    }

    fn topics(&mut self) {
        let name = |version: i16| s::<TopicName>(&format!("v{version}"));
        let new = |version| {
            let config = create_topics_request::CreatableTopicConfig::default().with_name(s("retention.ms"));
            let topic = create_topics_request::CreatableTopic::default().with_name(name(version - 1));
            topic.with_num_partitions(2).with_replication_factor(3).with_configs(vec![config.with_value(Some(s("5")))])
        };
        self.each(|v| CreateTopicsRequest::default().with_topics(vec![new(v)]), |_, it| it.topics[0].error_code == 0);
        let more = |v: i16| {
            create_partitions_request::CreatePartitionsTopic::default().with_name(name(1)).with_count((v + 3).into())
        };
        self.each(
            |v| CreatePartitionsRequest::default().with_topics(vec![more(v)]),
            |_, it| it.results[0].error_code == 0,
        );

        let config =
            alter_configs_request::AlterableConfig::default().with_name(s("segment.ms")).with_value(Some(s("7")));
        let resource = alter_configs_request::AlterConfigsResource::default().with_resource_type(2);
        let resource = resource.with_resource_name(s("v1")).with_configs(vec![config]);
        self.each(
            |_| AlterConfigsRequest::default().with_resources(vec![resource.clone()]),
            |_, it| it.responses[0].error_code == 0,
        );
        let config = incremental_alter_configs_request::AlterableConfig::default().with_name(s("retention.ms"));
        let resource = incremental_alter_configs_request::AlterConfigsResource::default().with_resource_type(2);
        let resource = resource.with_resource_name(s("v1")).with_configs(vec![config.with_value(Some(s("-1")))]);
        self.each(
            |_| IncrementalAlterConfigsRequest::default().with_resources(vec![resource.clone()]),
            |_, it| it.responses[0].error_code == 0,
        );
        let resource = describe_configs_request::DescribeConfigsResource::default().with_resource_type(2);
        let resource = resource
            .with_resource_name(s("v1"))
            .with_configuration_keys(Some(vec![s("retention.ms"), s("segment.ms")]));
        self.each(
            |_| DescribeConfigsRequest::default().with_resources(vec![resource.clone()]),
            |_, it| it.results[0].configs.iter().map(|config| config.value.as_deref()).eq([Some("-1"), Some("7")]),
        );
        self.pages();
        let id = self.kafka.call(12, &metadata_request("v6")).topics[0].topic_id;
        let by_id = metadata_request::MetadataRequestTopic::default().with_name(None).with_topic_id(id);
        let by_id = MetadataRequest::default().with_topics(Some(vec![by_id]));
        assert_eq!(self.kafka.call(12, &by_id).topics[0].name, Some(name(6)));
        let delete = |version| match version {
            ..6 => DeleteTopicsRequest::default().with_topic_names(vec![name(version)]),
            _ => {
                let topic = delete_topics_request::DeleteTopicState::default().with_name(None).with_topic_id(id);
                DeleteTopicsRequest::default().with_topics(vec![topic])
            }
        };
        self.each(delete, |_, it| it.responses[0].error_code == 0);
        self.kafka.create("v6");
        let unknown_topic_id = 100;
        assert_eq!(self.kafka.call(12, &by_id).topics[0].error_code, unknown_topic_id);
    }

    /// Pages of any size add up to the partitions in the metadata.
    fn pages(&mut self) {
        assert_eq!(self.versions::<DescribeTopicPartitionsRequest>(), 0..=0);
        let mut expected = Vec::new();
        for topic in self.kafka.call(12, &MetadataRequest::default().with_topics(None)).topics {
            expected.extend(topic.partitions.iter().map(|it| (topic.topic_id, it.partition_index, it.leader_epoch)));
        }
        expected.sort();
        assert_eq!(expected.len(), 17);
        for limit in [1, 4, 17] {
            let mut request = DescribeTopicPartitionsRequest::default().with_response_partition_limit(limit);
            let mut seen = Vec::new();
            for _ in 0..expected.len().div_ceil(limit as usize) {
                let page = self.kafka.call(0, &request);
                for topic in page.topics {
                    seen.extend(
                        topic.partitions.iter().map(|it| (topic.topic_id, it.partition_index, it.leader_epoch)),
                    );
                }
                request.cursor = page.next_cursor.map(|next| {
                    let cursor = describe_topic_partitions_request::Cursor::default();
                    cursor.with_topic_name(next.topic_name).with_partition_index(next.partition_index)
                });
            }
            seen.sort();
            assert_eq!((&seen, request.cursor), (&expected, None));
        }
    }

    /// Without rights, a caller has all operations that Kafka 3.9 has on each kind of resource.
    fn operations(&mut self) {
        let request = metadata_request("t").with_include_cluster_authorized_operations(true);
        let it = self.kafka.call(10, &request.with_include_topic_authorized_operations(true));
        assert_eq!((it.cluster_authorized_operations, it.topics[0].topic_authorized_operations), (8096, 3576));
        assert_eq!(self.kafka.call(10, &metadata_request("t")).topics[0].topic_authorized_operations, i32::MIN);
        let request = DescribeGroupsRequest::default().with_groups(vec![s("g")]);
        let it = self.kafka.call(5, &request.with_include_authorized_operations(true));
        assert_eq!(it.groups[0].authorized_operations, 328);
    }

    fn static_leader(&mut self) {
        let join = join_request("static", "").with_group_instance_id(Some(s("a")));
        let first = self.kafka.call(9, &join);
        assert!(!first.skip_assignment);
        assert_eq!(self.kafka.call(5, &sync_request("static", &first.member_id, 1)).error_code, 0);
        for (version, leads) in [(8, false), (9, true)] {
            let it = self.kafka.call(version, &join);
            assert_eq!((it.generation_id, it.members.len()), (1, usize::from(leads)));
            assert_eq!((it.leader == it.member_id, it.skip_assignment), (leads, leads));
        }
    }

    fn members(&mut self) {
        self.each(
            |version| match version {
                ..4 => FindCoordinatorRequest::default().with_key(s("g")),
                _ => FindCoordinatorRequest::default().with_coordinator_keys(vec![s("g"), s("h")]),
            },
            |version, it| (if version < 4 { it.node_id } else { it.coordinators[1].node_id }) == 1,
        );
        let member = self.kafka.call(3, &join_request("g", "")).member_id.to_string();
        // Until the assignment, joining again repeats the response.
        self.each(|_| join_request("g", &member), |_, it| it.generation_id == 1 && it.members[0].metadata == "m");
        self.each(|_| sync_request("g", &member, 1), |_, it| it.assignment == "a");
        let heartbeat =
            HeartbeatRequest::default().with_group_id(s("g")).with_member_id(s(&member)).with_generation_id(1);
        self.each(|_| heartbeat.clone(), |_, it| it.error_code == 0);
        self.each(
            |_| DescribeGroupsRequest::default().with_groups(vec![s("g")]),
            |_, it| &*it.groups[0].group_state == "Stable" && it.groups[0].members[0].member_assignment == "a",
        );
        self.each(|_| ListGroupsRequest::default(), |_, it| &*it.groups[0].protocol_type == "consumer");
        for (kind, count) in [("Classic", 1), ("consumer", 0)] {
            let groups = self.kafka.call(5, &ListGroupsRequest::default().with_types_filter(vec![s(kind)])).groups;
            assert_eq!(Vec::from_iter(groups.iter().map(|group| &*group.group_type)), vec!["classic"; count]);
        }
        let leave = |version| {
            let request = LeaveGroupRequest::default().with_group_id(s("g"));
            let identity = leave_group_request::MemberIdentity::default().with_member_id(s(&member));
            if version < 3 { request.with_member_id(s(&member)) } else { request.with_members(vec![identity]) }
        };
        let unknown_member = 25;
        self.each(leave, |version, it| {
            it.members.first().map_or(it.error_code, |member| member.error_code)
                == if version == 0 { 0 } else { unknown_member }
        });
    }

    fn commits(&mut self) {
        self.each(
            |v| commit_request(&format!("g{}", v - 2), "t", 4, "note"),
            |_, it| it.topics[0].partitions[0].error_code == 0,
        );
        let group = |name: &str| {
            offset_fetch_request::OffsetFetchRequestGroup::default().with_group_id(s(name)).with_topics(None)
        };
        self.each(
            |version| match version {
                ..8 => committed_request("g0", "t"),
                _ => OffsetFetchRequest::default().with_groups(vec![group("g0"), group("g7")]),
            },
            |version, it| {
                if version >= 8 {
                    return it.groups.iter().map(|group| group.topics[0].partitions[0].committed_offset).eq([4, 4]);
                }
                let partition = &it.topics[0].partitions[0];
                (partition.committed_offset, partition.metadata.as_deref()) == (4, Some("note"))
            },
        );
        let topic = offset_delete_request::OffsetDeleteRequestTopic::default().with_name(s("t"));
        let delete = OffsetDeleteRequest::default()
            .with_group_id(s("g6"))
            .with_topics(vec![topic.with_partitions(vec![Default::default()])]);
        self.each(|_| delete.clone(), |_, it| it.topics[0].partitions[0].error_code == 0);
        self.each(
            |v| DeleteGroupsRequest::default().with_groups_names(vec![s(&format!("g{v}"))]),
            |_, it| it.results[0].error_code == 0,
        );
        assert_eq!(["g0", "g5", "g6"].map(|group| self.kafka.committed(group, "t")), [Ok(-1), Ok(4), Ok(-1)]);
    }

    fn transactions(&mut self) {
        self.kafka.create("x");
        let first = self.kafka.call(0, &init_request("id", 60_000)).producer_id;
        self.each(|_| init_request("id", 60_000), |v, it| (it.producer_id, it.producer_epoch) == (first, v + 1));
        let producer = ("id", first.0, 6);
        self.each(
            |_| add_partitions_request(producer, "x", &[0]),
            |_, it| it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code == 0,
        );
        self.each(|_| add_offsets_request(producer, "of x"), |_, it| it.error_code == 0);
        self.each(
            |v| transactional_commit_request(producer, "of x", "x", v.into()),
            |_, it| it.topics[0].partitions[0].error_code == 0,
        );
        let records = [("k".to_owned(), None), ("l".to_owned(), None)];
        let request = produce_request("x", transactional_batch((first.0, 6, 0), &records));
        self.kafka.send(9, &request.with_transactional_id(Some(s("id"))));
        assert_eq!(self.kafka.produced(), Ok(0));

        self.each(
            |_| ListTransactionsRequest::default().with_state_filters(vec![s("Ongoing"), s("Other")]),
            |_, it| {
                it.transaction_states[0].producer_id == first && it.unknown_state_filters == [s::<StrBytes>("Other")]
            },
        );
        for (pattern, listed) in [("i.|other", Ok(1)), ("i", Ok(0)), ("", Ok(1)), ("i)(d", Err(128))] {
            let request = ListTransactionsRequest::default().with_transactional_id_pattern(Some(s(pattern)));
            let it = self.kafka.call(2, &request);
            assert_eq!(or_code(it.error_code, it.transaction_states.len()), listed, "{pattern}");
        }
        self.each(
            |_| DescribeTransactionsRequest::default().with_transactional_ids(vec![s("id"), s("other")]),
            |_, it| {
                let (found, not_found) = (&it.transaction_states[0], 105);
                (&*found.transaction_state, found.producer_epoch, &found.topics[0].partitions)
                    == ("Ongoing", 6, &vec![0])
                    && it.transaction_states[1].error_code == not_found
            },
        );
        let topic = describe_producers_request::TopicRequest::default().with_name(s("x"));
        self.each(
            |_| DescribeProducersRequest::default().with_topics(vec![topic.clone().with_partition_indexes(vec![0])]),
            |_, it| {
                let active = it.topics[0].partitions[0].active_producers.iter();
                active.map(|it| (it.producer_id, it.last_sequence, it.current_txn_start_offset)).eq([(first, 1, 0)])
            },
        );
        self.each(|_| end_request(producer, true), |_, it| it.error_code == 0);
        assert_eq!(self.kafka.committed("of x", "x"), Ok(4));
        let (invalid_epoch, fenced) = (47, 90);
        self.each(
            |_| end_request(("id", first.0, 5), true),
            |version, it| it.error_code == if version < 2 { invalid_epoch } else { fenced },
        );
    }

    fn declined(&mut self) {
        let (security_disabled, unsupported_version) = (54, 35);
        self.each(|_| DescribeAclsRequest::default(), |_, it| it.error_code == security_disabled);
        let create = CreateAclsRequest::default().with_creations(vec![Default::default(); 2]);
        self.each(|_| create.clone(), |_, it| it.results[1].error_code == security_disabled);
        let delete = DeleteAclsRequest::default().with_filters(vec![Default::default(); 2]);
        self.each(|_| delete.clone(), |_, it| it.filter_results[1].error_code == security_disabled);
        self.each(|_| ConsumerGroupHeartbeatRequest::default(), |_, it| it.error_code == unsupported_version);
    }

    fn logins(&mut self, up: &Up) {
        let handshake = SaslHandshakeRequest::default().with_mechanism(s("PLAIN"));
        assert_eq!(self.versions::<SaslHandshakeRequest>(), 0..=1);
        let mut bare = up.connect();
        assert_eq!(bare.call(0, &handshake).error_code, 0);
        bare.write_frame(b"\0user\0token").unwrap();
        assert_eq!(bare.read_frame().unwrap(), "");
        bare.create("t");
        for version in self.versions::<SaslAuthenticateRequest>() {
            let mut kafka = up.connect();
            assert_eq!(kafka.call(1, &handshake).error_code, 0);
            let login = SaslAuthenticateRequest::default().with_auth_bytes("\0user\0token".into());
            assert_eq!(kafka.call(version, &login).error_code, 0);
        }
    }
}

#[test]
fn every_listed_version_is_answered() {
    let up = Up::start();
    let mut kafka = up.connect();
    let listed = kafka.call(0, &ApiVersionsRequest::default()).api_keys;
    let mut tour = Tour { kafka, listed: listed.clone(), tried: BTreeSet::new() };
    tour.each(|_| ApiVersionsRequest::default(), |_, it| it.api_keys == listed);
    tour.records();
    tour.topics();
    tour.members();
    tour.commits();
    tour.operations();
    tour.static_leader();
    tour.transactions();
    tour.declined();
    tour.logins(&up);
    assert_eq!(tour.tried, listed.iter().map(|api| api.api_key).collect());

    let mut too_new = encode(4, &ApiVersionsRequest::default());
    too_new[3] = 99;
    tour.kafka.write_frame(&too_new).unwrap();
    let response = tour.kafka.receive::<ApiVersionsRequest>(0);
    assert_eq!((response.error_code, response.api_keys), (35, listed));
}
