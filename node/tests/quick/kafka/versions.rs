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
        self.each(|_| fetch_request("t", 6), |_, it| records_of(it) == Ok(dense(6, [9])));
        self.each(|_| list_offsets_request("t", LATEST), |_, it| it.topics[0].partitions[0].offset == 7);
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
        self.each(
            |v| DeleteTopicsRequest::default().with_topic_names(vec![name(v)]),
            |_, it| it.responses[0].error_code == 0,
        );
    }

    fn members(&mut self) {
        self.each(|_| FindCoordinatorRequest::default().with_key(s("g")), |_, it| it.node_id == 1);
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
        self.each(
            |_| committed_request("g0", "t"),
            |_, it| {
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
    tour.logins(&up);
    assert_eq!(tour.tried, listed.iter().map(|api| api.api_key).collect());

    let mut too_new = encode(4, &ApiVersionsRequest::default());
    too_new[3] = 99;
    tour.kafka.write_frame(&too_new).unwrap();
    let response = tour.kafka.receive::<ApiVersionsRequest>(0);
    assert_eq!((response.error_code, response.api_keys), (35, listed));
}
