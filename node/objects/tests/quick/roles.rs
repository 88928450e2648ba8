//! Role credentials from scripted services. Every endpoint is set to loopback, whichever role is used.
//!
//! An ECS task role is not tested, because its service has a fixed address.

use std::fs;
use std::path::Path;

use flexlog_objects::{ErrorKind, Objects, Settings};

use super::{open, says, service, settings};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Role {
    WebIdentity,
    Pod,
    Instance,
}

const ROLES: [Role; 3] = [Role::WebIdentity, Role::Pod, Role::Instance];

impl Role {
    fn open(self, bucket: &str, issuer: &str, token_file: &Path) -> Objects {
        let token_file = token_file.to_str().unwrap();
        let env = [
            ("AWS_ENDPOINT_URL_STS", issuer),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", issuer),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", issuer),
            ("AWS_ROLE_ARN", "role"),
            match self {
                Self::WebIdentity => ("AWS_WEB_IDENTITY_TOKEN_FILE", token_file),
                Self::Pod => ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file),
                Self::Instance => ("FLEXLOG_INSTANCE_CREDENTIALS", "1"),
            },
        ];
        open("s3://b", &Settings { credentials: None, ..settings(bucket) }, &env).unwrap()
    }

    /// The responses that issue the key `id`, which expires in `year`.
    fn issue(self, id: &str, year: u32) -> Vec<Option<(u16, String)>> {
        let expiry = format!("{year}-01-01T00:00:00Z");
        let json = format!(r#"{{"AccessKeyId":"{id}","SecretAccessKey":"s","Token":"{id}","Expiration":"{expiry}"}}"#);
        let xml = format!(
            "<Response><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>{id}</AccessKeyId>\
             <SecretAccessKey>s</SecretAccessKey><SessionToken>{id}</SessionToken><Expiration>{expiry}</Expiration>\
             </Credentials></AssumeRoleWithWebIdentityResult></Response>"
        );
        match self {
            Self::WebIdentity => vec![says(200, &xml)],
            Self::Pod => vec![says(200, &json)],
            Self::Instance => vec![says(200, &format!("token-{id}")), says(200, "role"), says(200, &json)],
        }
    }
}

#[test]
fn expired_credentials_are_renewed_with_the_current_token_despite_an_outage() {
    for role in ROLES {
        let answers = [role.issue("first", 2000), vec![says(503, "")], role.issue("second", 2200)];
        let (issuer, issued) = service(answers.concat());
        let (bucket, requests) = service(vec![says(200, ""); 3]);
        let token = tempfile::NamedTempFile::new().unwrap();
        let objects = role.open(&bucket, &issuer, token.path());
        let ids = ["first", "second", "second"];
        for id in ids {
            fs::write(&token, format!("token-{id}")).unwrap();
            objects.get("a").unwrap();
        }
        for (request, id) in requests.join().unwrap().iter().zip(ids) {
            assert!(request.contains(&format!("Credential={id}/")), "{role:?}: {request}");
            assert!(request.contains(&format!("x-amz-security-token: {id}")), "{role:?}: {request}");
        }
        assert!(issued.join().unwrap().last().unwrap().contains("token-second"), "{role:?}");
    }
}

#[test]
fn a_refusal_names_the_role_and_not_its_token() {
    for (role, status) in ROLES.into_iter().zip([400, 403, 404]) {
        let (issuer, _) = service(vec![says(status, "<Error><Code>Denied</Code>hidden</Error>")]);
        let token = tempfile::NamedTempFile::new().unwrap();
        fs::write(&token, "hidden").unwrap();
        let error = role.open(&issuer, &issuer, token.path()).get("a").unwrap_err();
        let message = format!("{error} {error:?}");
        assert_eq!(error.kind(), ErrorKind::Refused, "{message}");
        assert!(message.contains("Check the role") && !message.contains("hidden"), "{message}");
    }
}

#[test]
fn a_refusal_by_azures_token_service_has_its_code() {
    let refusal = r#"{"error": "invalid_client", "error_description": "hidden", "error_codes": [7000222]}"#;
    let (url, _) = service(vec![says(401, refusal)]);
    let env = [
        ("AZURE_AUTHORITY_HOST", &*url),
        ("AZURE_STORAGE_ENDPOINT", &url),
        ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_SECRET", "hidden"),
    ];
    let message = open("az://b", &settings(&url), &env).unwrap().get("a").unwrap_err().to_string();
    assert!(message.contains("invalid_client AADSTS7000222") && message.contains("Check the role"), "{message}");
    assert!(!message.contains("hidden"), "{message}");
}
