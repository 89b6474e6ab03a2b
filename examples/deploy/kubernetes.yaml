# Three encrypted servers. It needs three nodes, cert-manager, and the image in a registry that they can reach.
#
#   kubectl apply -f kubernetes.yaml
#   kubectl exec txraft-0 -- raftctl health
#
# After a change, such as a new tag of the image, apply the file again, and run `python3 rollout.py`.
#
# The certificate has the name of the namespace. For another one than `default`, such as `shop`, change
# the file, and add `-n shop` to each command:
#
#   sed -i.orig 's/[.]default/.shop/g' kubernetes.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: txraft
spec:
  # Change this here, together with maxSkew and TXRAFT_SERVERS. The next `kubectl apply` would undo a `kubectl scale`.
  replicas: 3
  serviceName: txraft
  # No pod is ready before all three have started. By default, Kubernetes would wait for the first one for ever.
  podManagementPolicy: Parallel
  # With Parallel, a RollingUpdate may delete a pod while another one is down. So rollout.py replaces the pods.
  updateStrategy: {type: OnDelete}
  minReadySeconds: 10
  selector:
    matchLabels: {app: txraft}
  template:
    metadata:
      labels: {app: txraft}
    spec:
      # The time for a clean stop. Raise it for a large state.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # No node gets a majority: a pod rather waits. To try this file on fewer than three nodes, delete this key.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # The most pods on one node: 1 of three, 2 of five, 3 of seven.
          maxSkew: 1
          # Any number from `replicas` up makes maxSkew a fixed limit, however many nodes are usable.
          minDomains: 100
          labelSelector:
            matchLabels: {app: txraft}
      # Within that limit, prefer a node without such a pod.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: txraft}
      containers:
        - name: txraft
          image: txraft
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          env:
            # What the cluster replicates: kv, coordinator, or a class in your image, such as "bank:Bank".
            - {name: TXRAFT_STATE_MACHINE, value: kv}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            # Servers know each other by short names. Redirects have the full name, which works in every namespace.
            - {name: TXRAFT_SERVER_ID, value: "$(POD_NAME).txraft"}
            - {name: TXRAFT_INTERFACE, value: "$(POD_NAME).txraft.$(POD_NAMESPACE).svc"}
            # A new pod, or one that has lost its volume, becomes a voter by itself.
            - {name: TXRAFT_AUTO_JOIN, value: "yes"}
            # All pods. Keep this in step with `replicas`.
            - {name: TXRAFT_SERVERS, value: "txraft-0.txraft,txraft-1.txraft,txraft-2.txraft"}
            - {name: TXRAFT_TLS_DIR, value: /etc/txraft/tls}
            # If your pods have only IPv6 addresses, write "::" for each 0.0.0.0.
            - {name: TXRAFT_RPC_BIND_IP, value: 0.0.0.0}
            - {name: TXRAFT_HTTP_BIND_IP, value: 0.0.0.0}
            - name: TXRAFT_HTTP_HOST_NAMES
              value: >-
                txraft-client
                txraft-client.$(POD_NAMESPACE)
                txraft-client.$(POD_NAMESPACE).svc
                txraft-client.$(POD_NAMESPACE).svc.cluster.local
                $(POD_NAME).txraft.$(POD_NAMESPACE).svc.cluster.local
            # Other state machines than kv ignore these two.
            - {name: TXRAFT_KV_INTERFACE, value: 0.0.0.0}
            - {name: TXRAFT_KV_ADDRESS, value: "$(POD_NAME).txraft.$(POD_NAMESPACE).svc:8877"}
          ports:
            - {name: kv, containerPort: 8877}
            - {name: client, containerPort: 29921}
            - {name: rpc, containerPort: 29922}
            - {name: metrics, containerPort: 29923}
            - {name: admin, containerPort: 29998}
          # A start may have to wait for DNS, and to read a long log.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 2
            failureThreshold: 300
          # A server answers nothing while it applies a slow entry, which a start may replay after /livez has passed.
          # A restart would only begin that entry again. So allow ten minutes here, too.
          # Neither probe may use /readyz: without a quorum, Kubernetes would kill the remaining servers.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /etc/txraft/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: txraft-tls}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
---
# Gives each pod its name, such as txraft-0.txraft.
apiVersion: v1
kind: Service
metadata:
  name: txraft
spec:
  clusterIP: None
  # The servers must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: txraft}
  ports:
    - {name: rpc, port: 29922}
    - {name: metrics, port: 29923}
---
# For clients and operators. It leads only to servers that are ready.
# Clients of the key-value store use port 8877, and those of any other state machine 29921.
apiVersion: v1
kind: Service
metadata:
  name: txraft-client
spec:
  selector: {app: txraft}
  ports:
    - {name: kv, port: 8877}
    - {name: client, port: 29921}
    - {name: admin, port: 29998}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: txraft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: txraft}
---
# One certificate for up to five pods. They notice by themselves when cert-manager has renewed it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: txraft-tls
spec:
  secretName: txraft-tls
  issuerRef: {name: txraft}
  privateKey: {algorithm: ECDSA}
  usages: [digital signature, server auth, client auth]
  uris:
    - txraft://txraft-0.txraft:29922
    - txraft://txraft-1.txraft:29922
    - txraft://txraft-2.txraft:29922
    - txraft://txraft-3.txraft:29922
    - txraft://txraft-4.txraft:29922
  dnsNames:
    - txraft-client
    - txraft-client.default
    - txraft-client.default.svc
    - txraft-client.default.svc.cluster.local
    - txraft-0.txraft
    - txraft-1.txraft
    - txraft-2.txraft
    - txraft-3.txraft
    - txraft-4.txraft
    - "*.txraft.default.svc"
    - "*.txraft.default.svc.cluster.local"
  commonName: txraft-client
---
# The cluster's own authority. Anybody who gets a certificate from this issuer can connect.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: txraft
spec:
  ca: {secretName: txraft-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: txraft-ca
spec:
  isCA: true
  commonName: txraft authority
  duration: 175200h
  secretName: txraft-ca
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {name: txraft-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: txraft-self-signed
spec:
  selfSigned: {}
