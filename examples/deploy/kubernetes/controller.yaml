# The controller. Its volume has the site's whole state, including the secret key.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: drlctl-controller
spec:
  replicas: 1  # devices and edges keep serving while it restarts
  serviceName: drlctl-controller
  selector:
    matchLabels: { app: drlctl-controller }
  template:
    metadata:
      labels: { app: drlctl-controller }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch  # or each start would make the keys group-readable
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: controller
          image: drlctl
          args:
            - init
            - $(MODEL)
            - --preprocess=$(PREPROCESS)
            - --no-node
            - --address=$(ADDRESS)
            - --listen=tcp://0.0.0.0:30703  # tokens have this port, so it equals the nodePort
          envFrom:
            - configMapRef: { name: drlctl }
          ports:
            - { name: control, containerPort: 30703 }
            - { name: https, containerPort: 7103 }
          startupProbe:  # the first start builds the model
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
          livenessProbe:
            httpGet: { path: /livez, port: https, scheme: HTTPS }
            timeoutSeconds: 5
          resources:
            requests: { cpu: 250m, memory: 1Gi }
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: state, mountPath: /var/lib/drlctl }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - { name: tmp, emptyDir: {} }
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
---
# Devices and edges reach the controller at this port of any node.
apiVersion: v1
kind: Service
metadata:
  name: drlctl-controller
spec:
  type: NodePort
  selector: { app: drlctl-controller }
  ports:
    - { name: control, port: 30703, nodePort: 30703 }
