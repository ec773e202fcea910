// Command render prints what Cluster API's controllers derive from a KubeadmControlPlane. It reads the object and its
// Secrets from the management cluster in $KUBECONFIG, and calls the functions that the controllers call.
//
//	render NAME ENDPOINT init                    the user data of the first machine
//	render NAME ENDPOINT join TOKEN              the user data of a machine that joins
//	render NAME ENDPOINT cluster-configuration   kubeadm's ClusterConfiguration
package main

import (
	"context"
	"log"
	"os"

	"github.com/blang/semver/v4"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/tools/clientcmd"
	bootstrapv1 "sigs.k8s.io/cluster-api/api/bootstrap/kubeadm/v1beta2"
	controlplanev1 "sigs.k8s.io/cluster-api/api/controlplane/kubeadm/v1beta2"
	"sigs.k8s.io/cluster-api/bootstrap/kubeadm/pkg/cloudinit"
	"sigs.k8s.io/cluster-api/bootstrap/kubeadm/pkg/types"
	"sigs.k8s.io/cluster-api/bootstrap/kubeadm/pkg/types/upstream"
	"sigs.k8s.io/cluster-api/util/secret"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func connect() client.Client {
	scheme := runtime.NewScheme()
	check(corev1.AddToScheme(scheme))
	check(controlplanev1.AddToScheme(scheme))
	config := must(clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG")))
	return must(client.New(config, client.Options{Scheme: scheme}))
}

// resolveFiles fills in the files that have contentFrom. The controller's function for this is not exported.
func resolveFiles(ctx context.Context, management client.Client, namespace string, files []bootstrapv1.File) []bootstrapv1.File {
	for index, file := range files {
		reference := file.ContentFrom.Secret
		if reference.Name == "" {
			continue
		}
		var source corev1.Secret
		check(management.Get(ctx, client.ObjectKey{Namespace: namespace, Name: reference.Name}, &source))
		content, found := source.Data[reference.Key]
		if !found {
			log.Fatalf("the Secret %s has no key %s", reference.Name, reference.Key)
		}
		files[index].Content = string(content)
	}
	return files
}

func main() {
	name, endpoint, action := os.Args[1], os.Args[2], os.Args[3]
	ctx := context.Background()
	management := connect()

	key := client.ObjectKey{Namespace: "default", Name: name}
	var controlPlane controlplanev1.KubeadmControlPlane
	check(management.Get(ctx, key, &controlPlane))
	spec := controlPlane.Spec.KubeadmConfigSpec
	spec.ClusterConfiguration.ControlPlaneEndpoint = endpoint
	version := must(semver.ParseTolerant(controlPlane.Spec.Version))

	// The first run generates the CAs, and later runs find them.
	certificates := secret.NewCertificatesForInitialControlPlane(&spec.ClusterConfiguration)
	owner := metav1.NewControllerRef(&controlPlane, controlplanev1.GroupVersion.WithKind("KubeadmControlPlane"))
	check(certificates.LookupOrGenerate(ctx, management, key, *owner))

	base := cloudinit.BaseUserData{
		AdditionalFiles:     resolveFiles(ctx, management, key.Namespace, spec.Files),
		BootCommands:        spec.BootCommands,
		PreKubeadmCommands:  spec.PreKubeadmCommands,
		PostKubeadmCommands: spec.PostKubeadmCommands,
		KubernetesVersion:   version,
	}
	additional := &upstream.AdditionalData{ClusterName: &name, KubernetesVersion: &controlPlane.Spec.Version}
	clusterConfiguration := must(types.MarshalClusterConfigurationForVersion(&spec.ClusterConfiguration, version, additional))

	var output []byte
	switch action {
	case "init":
		output = must(cloudinit.NewInitControlPlane(&cloudinit.ControlPlaneInput{
			BaseUserData:         base,
			Certificates:         certificates,
			ClusterConfiguration: clusterConfiguration,
			InitConfiguration:    must(types.MarshalInitConfigurationForVersion(&spec.InitConfiguration, version)),
		}))
	case "join":
		join := spec.JoinConfiguration
		join.ControlPlane = &bootstrapv1.JoinControlPlane{}
		join.Discovery.BootstrapToken = bootstrapv1.BootstrapTokenDiscovery{
			APIServerEndpoint: endpoint,
			Token:             os.Args[4],
			CACertHashes:      must(certificates.GetByPurpose(secret.ClusterCA).Hashes()),
		}
		output = must(cloudinit.NewJoinControlPlane(&cloudinit.ControlPlaneJoinInput{
			BaseUserData:      base,
			Certificates:      certificates,
			JoinConfiguration: must(types.MarshalJoinConfigurationForVersion(&join, version)),
		}))
	case "cluster-configuration":
		output = []byte(clusterConfiguration)
	default:
		log.Fatalf("unknown action %q", action)
	}
	must(os.Stdout.Write(output))
}
