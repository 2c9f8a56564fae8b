apiVersion: v2
name: quorate
description: A replicated coordination server that speaks the protocols of ZooKeeper, etcd and Consul
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.28.0-0"
keywords: [etcd, zookeeper, consul]
