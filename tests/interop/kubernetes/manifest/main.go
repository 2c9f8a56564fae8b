// Reads manifests as Kubernetes does, strictly, and prints them as JSON: one list of objects.
//
//	go run ./manifest FILE
//
// Unknown or mistyped fields are errors. So are values that the API server rejects, and dangling references:
// a selector that matches nothing, or an undefined port, volume or service.
package main

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	network "k8s.io/api/networking/v1"
	policy "k8s.io/api/policy/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/yaml"
	strict "sigs.k8s.io/yaml"
)

var kinds = map[string]func() any{
	"v1/ConfigMap":                       func() any { return &core.ConfigMap{} },
	"v1/Service":                         func() any { return &core.Service{} },
	"policy/v1/PodDisruptionBudget":      func() any { return &policy.PodDisruptionBudget{} },
	"networking.k8s.io/v1/NetworkPolicy": func() any { return &network.NetworkPolicy{} },
	"apps/v1/StatefulSet":                func() any { return &apps.StatefulSet{} },
}

func read(file string) (objects []any, err error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	documents := yaml.NewYAMLReader(bufio.NewReader(bytes.NewReader(text)))
	for {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return objects, nil
		} else if err != nil {
			return nil, err
		}
		var kind meta.TypeMeta
		if err := strict.Unmarshal(document, &kind); err != nil {
			return nil, err
		}
		if kind.Kind == "" {
			continue // The document has only comments.
		}
		name := kind.APIVersion + "/" + kind.Kind
		create, known := kinds[name]
		if !known {
			return nil, fmt.Errorf("%s: add this kind to `kinds`", name)
		}
		object := create()
		if err := strict.UnmarshalStrict(document, object); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		objects = append(objects, object)
	}
}

// check reports inconsistencies between the objects.
func check(objects []any) (wrong []string) {
	say := func(format string, parts ...any) { wrong = append(wrong, fmt.Sprintf(format, parts...)) }
	var set *apps.StatefulSet
	services := map[string]*core.Service{}
	for _, object := range objects {
		switch object := object.(type) {
		case *apps.StatefulSet:
			set = object
		case *core.Service:
			services[object.Name] = object
		}
	}
	pods := labels.Set(set.Spec.Template.Labels)
	selects := func(what string, selector *meta.LabelSelector) {
		if found, err := meta.LabelSelectorAsSelector(selector); err != nil || found.Empty() || !found.Matches(pods) {
			say("%s does not select the pods: %v", what, err)
		}
	}
	selects("the set", set.Spec.Selector)
	governing := services[set.Spec.ServiceName]
	if governing == nil || governing.Spec.ClusterIP != core.ClusterIPNone || !governing.Spec.PublishNotReadyAddresses {
		say("the service %q gives members no names before they are ready", set.Spec.ServiceName)
	}

	var ports, volumes []string
	for _, container := range set.Spec.Template.Spec.Containers {
		for _, port := range container.Ports {
			ports = append(ports, port.Name, fmt.Sprint(port.ContainerPort))
		}
	}
	has := func(what string, port intstr.IntOrString) {
		if !slices.Contains(ports, port.String()) {
			say("%s has port %s, and the container none of that name or number", what, port.String())
		}
	}
	for name, service := range services {
		selects("service "+name, &meta.LabelSelector{MatchLabels: service.Spec.Selector})
		for _, port := range service.Spec.Ports {
			has("service "+name, intstr.FromInt32(port.Port))
		}
	}
	for _, object := range objects {
		switch object := object.(type) {
		case *policy.PodDisruptionBudget:
			selects("the budget", object.Spec.Selector)
		case *network.NetworkPolicy:
			selects("the network policy", &object.Spec.PodSelector)
			for _, rule := range object.Spec.Ingress {
				for _, port := range rule.Ports {
					has("the network policy", *port.Port)
				}
			}
		}
	}

	for _, claim := range set.Spec.VolumeClaimTemplates {
		volumes = append(volumes, claim.Name)
	}
	for _, volume := range set.Spec.Template.Spec.Volumes {
		volumes = append(volumes, volume.Name)
	}
	for _, container := range slices.Concat(set.Spec.Template.Spec.InitContainers, set.Spec.Template.Spec.Containers) {
		for _, mount := range container.VolumeMounts {
			if !slices.Contains(volumes, mount.Name) {
				say("%s mounts %s, which is no volume", container.Name, mount.Name)
			}
		}
		for _, probe := range []*core.Probe{container.StartupProbe, container.LivenessProbe, container.ReadinessProbe} {
			if probe != nil {
				has("a probe", probe.HTTPGet.Port)
			}
		}
	}
	return wrong
}

func main() {
	objects, err := read(os.Args[1])
	if err != nil {
		fmt.Fprintf(os.Stderr, "%s: %v\n", os.Args[1], err)
		os.Exit(1)
	}
	if wrong := check(objects); wrong != nil {
		for _, one := range wrong {
			fmt.Fprintf(os.Stderr, "%s: %s\n", os.Args[1], one)
		}
		os.Exit(1)
	}
	json.NewEncoder(os.Stdout).Encode(objects)
}
