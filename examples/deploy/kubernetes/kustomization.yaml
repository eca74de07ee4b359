# A site's controller and edges on Kubernetes: see docs/deploy/containers.md.
# Set the image and the two values below.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [controller.yaml, edges.yaml]

images:
  - name: drlctl
    newName: registry.example.com/drlctl
    newTag: "1"

configMapGenerator:
  - name: drlctl
    literals:
      # Name or IP address at which devices and pods reach a node of the cluster. Tokens have it.
      - ADDRESS=192.0.2.11
      # The model of the first release, as a path in the image.
      - MODEL=/models/classifier.onnx
      # How its images were prepared in its training. Leave it empty if the model says so itself.
      - PREPROCESS=imagenet
