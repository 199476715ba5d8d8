//! The tokens of Django's SimpleJWT and of `jsonwebtoken` work with the settings of the manual.

use std::path::Path;

use posthorn_chaos::backend::{Backend, backend_api};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::tools;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

const DJANGO: &str = "
import django, pathlib
from django.conf import settings
from django.core.management.utils import get_random_secret_key
settings.configure(SECRET_KEY=get_random_secret_key(), INSTALLED_APPS=['django.contrib.auth', 'django.contrib.contenttypes'])
django.setup()
from django.contrib.auth.models import User
from rest_framework_simplejwt.tokens import RefreshToken
pathlib.Path('key').write_text(settings.SECRET_KEY + '\\n')
refresh = RefreshToken.for_user(User(id=42))
print(refresh.access_token, refresh)";

/// Prints a good token, one with the public key as its secret, one without a signature, and one for another audience.
const NODE: &str = "
const [jwt, crypto] = [require('jsonwebtoken'), require('crypto')];
const algorithm = process.argv[1];
const pair = crypto.generateKeyPairSync(algorithm === 'ES256' ? 'ec' : 'rsa', { modulusLength: 2048, namedCurve: 'P-256' });
const [pem, secret] = [pair.publicKey.export({ type: 'spki', format: 'pem' }), crypto.randomBytes(32).toString('hex')];
const [known, key] = algorithm === 'HS512' ? [secret, secret] : [pem, pair.privateKey];
require('fs').writeFileSync('key', known);
const sign = (key, options) => jwt.sign({ data: { id: 42 }, admin: false }, key, { expiresIn: 600, algorithm, ...options });
console.log(sign(key), sign(crypto.createSecretKey(Buffer.from(pem)), { algorithm: 'HS256' }), sign(null, { algorithm: 'none' }), sign(key, { audience: 'other' }));";

#[tokio::test(flavor = "multi_thread")]
async fn an_access_token_of_django_is_accepted_and_its_refresh_token_is_not() {
    let mut python = tools::python("simplejwt").await.command("python");
    let settings = "secret_file: KEY, user_claim: user_id, required_claims: { token_type: access }";
    assert_eq!(claims_of(python.args(["-c", DJANGO]), settings).await["token_type"], "access");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_of_jsonwebtoken_are_accepted_and_a_public_key_is_no_secret() {
    for (algorithm, file) in
        [("HS512", "secret_file"), ("RS256", "public_key_file"), ("ES256", "public_key_file")]
    {
        let mut node = tools::node("jsonwebtoken").await.command();
        let settings = format!("{file}: KEY, user_claim: data.id");
        assert_eq!(claims_of(node.args(["-e", NODE, algorithm]), &settings).await["admin"], false);
    }
}

/// The issuer writes the file `key`, and prints tokens. Only the first may connect.
async fn claims_of(issuer: &mut Command, settings: &str) -> Value {
    let folder = TempDir::with_prefix("posthorn-").unwrap();
    let output = issuer.current_dir(&folder).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let backend = Backend::start(|_| (200, String::new())).await;
    let apis = apis(&backend.url(), settings, &folder.path().join("key"));
    let cluster = Cluster::of(1).apis(apis).start().await;
    for (index, token) in str::from_utf8(&output.stdout).unwrap().split_whitespace().enumerate() {
        let refusal = cluster.handshake("/dev", &[("authorization", token)]).await.err();
        assert_eq!(refusal.map(|refusal| refusal.status), (index > 0).then_some(401), "{token}");
    }
    let context = &backend.event().await["requestContext"];
    assert_eq!(context["authorizer"]["principalId"], "42");
    context["claims"].clone()
}

fn apis(backend: &str, settings: &str, key: &Path) -> String {
    let settings = settings.replace("KEY", &key.display().to_string());
    backend_api(backend)
        .replace("$connect: {", "$connect: { authorization_type: JWT, authorizer_id: a,")
        + &format!(
            "    authorizers: {{ a: {{ authorizer_type: JWT, identity_source: [route.request.header.Authorization], \
             jwt_configuration: {{ optional_claims: [iss, aud], {settings} }} }} }}\n"
        )
}
