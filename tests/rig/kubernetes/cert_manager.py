"""As much of cert-manager as kubernetes.yaml needs: openssl signs each Certificate once."""

from __future__ import annotations

from pathlib import Path

from tests.rig.kubernetes.api import run


def make_certificate(stem, common_name, *options):
    key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", f"{stem}.key"
    run("openssl", "req", "-x509", *key, "-out", f"{stem}.crt", "-subj", f"/CN={common_name}", *options)


def declare_kinds(api):
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    for names in ({"kind": "Certificate", "plural": "certificates"}, {"kind": "Issuer", "plural": "issuers"}):
        spec = {"group": "cert-manager.io", "scope": "Namespaced", "names": names, "versions": versions}
        api.create("customresourcedefinitions", f"{names['plural']}.cert-manager.io", spec=spec)


def reconcile(api):
    for (namespace, _), certificate in api.seen["certificates"].items():
        if issuer := api.seen["issuers"].get((namespace, certificate["spec"]["issuerRef"]["name"])):
            _issue(api, namespace, certificate["spec"], issuer["spec"])


def _issue(api, namespace, spec, issuer):
    own, signer = (f"{namespace}.{each['secretName']}" for each in (spec, issuer.get("ca", spec)))
    if Path(f"{own}.crt").exists() or not (signer == own or Path(f"{signer}.crt").exists()):
        return
    names = [f"DNS:{each}" for each in spec.get("dnsNames", ())] + [f"URI:{each}" for each in spec.get("uris", ())]
    usages = spec.get("usages", ())
    extensions = {
        "basicConstraints": ["critical", "CA:TRUE" if spec.get("isCA") else "CA:FALSE"],
        "keyUsage": ["critical", "keyCertSign" if spec.get("isCA") else "digitalSignature"],
        "extendedKeyUsage": [f"{side}Auth" for side in ("server", "client") if f"{side} auth" in usages],
        "subjectAltName": names,
    }
    options = [f"-addext={name}={','.join(values)}" for name, values in extensions.items() if values]
    options += ["-days", int(spec.get("duration", "2160h").removesuffix("h")) // 24]
    options += [] if signer == own else ["-CA", f"{signer}.crt", "-CAkey", f"{signer}.key"]
    make_certificate(own, spec["commonName"], *options)
    paths = {"tls.crt": f"{own}.crt", "tls.key": f"{own}.key", "ca.crt": f"{signer}.crt"}
    files = {name: Path(path).read_text() for name, path in paths.items()}
    api.create("secrets", spec["secretName"], namespace, stringData=files)
