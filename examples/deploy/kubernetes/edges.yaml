# The edges. Each has a key of its own, and devices balance the load, so they have no Service.
# A device reaches an edge at port 7002 of its node, which allows one edge on each node.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: drlctl-edge
spec:
  # There is no `replicas`, so that applying this file does not undo any scaling.
  strategy:
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }  # a surge would need a spare node
  minReadySeconds: 3  # devices find a new edge before the next one stops
  selector:
    matchLabels: { app: drlctl-edge }
  template:
    metadata:
      labels: { app: drlctl-edge }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: edge
          image: drlctl
          args: [join, --address=$(NODE_IP), --http=0.0.0.0:7100]
          env:
            - name: NODE_IP
              valueFrom:
                fieldRef: { fieldPath: status.hostIP }
            - name: DRLCTL_TOKEN  # from `drlctl token new edge --ephemeral`
              valueFrom:
                secretKeyRef: { name: drlctl-edge, key: token }
          ports:
            - { name: requests, containerPort: 7002, hostPort: 7002 }
            - { name: https, containerPort: 7100 }
          startupProbe:  # a new pod downloads and loads the models
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            timeoutSeconds: 5
          livenessProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            timeoutSeconds: 5
          resources:
            requests: { cpu: "1", memory: 1Gi }
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/drlctl }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: state, emptyDir: {} }
        - { name: tmp, emptyDir: {} }
